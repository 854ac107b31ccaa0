//! What any client and any node exchange: requests, replies, status and errors.
