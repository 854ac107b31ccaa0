//! Optional: the parts for simulators, transports of your own, and servers with many clients.
//!
//! - **Without I/O.** [`Connection`] is the protocol as a state machine, without sockets or a
//!   clock.
//! - **A transport of your own.** A [`Transport`](crate::Transport) turns a [`Socket`] into a
//!   [`Secured`] stream. [`OnlyTls`] wraps one, and rejects connections without TLS.
//! - **Issuing certificates.** [`node_name`], [`user_name`] and [`ANY_NODE`] are the DNS names that
//!   identify nodes and users.
//! - **Under load.** [`handshakes_in`] and [`connect_and_wait`] help when thousands connect at
//!   once, and [`seed_name_cache`] when DNS is down.
//! - **Many clients.** A [`Carrier`] lets many links share one connection. With [`last_received`],
//!   a client can tell a dead connection from a slow response without frequent pings.

pub use crate::channels::Carrier;
pub use crate::connection::{Connection, Event};
pub use crate::dial::{connect_and_wait, handshakes_in};
pub use crate::handshake::PREAMBLE;
pub use crate::link::{LastReceived, last_received};
pub use crate::only_tls::OnlyTls;
pub use crate::peer::seed_name_cache;
pub use crate::socket::Socket;
pub use crate::transport::{ANY_NODE, Secured, Stream, is_user_name, node_name, user_name};
