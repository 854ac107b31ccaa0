//! All decisions of a node, and the messages between nodes, without I/O.
