//! A blocking client, for programs without an async runtime. Requires the `blocking` feature.
//!
//! [`Client`] runs the async client on a thread of its own. That thread keeps the session alive, so
//! the program can sleep or compute between calls for as long as it likes.
//!
//! ```
//! # let server = zk_server_lite::ZkServer::start_blocking()?;
//! # let hosts = server.connect_string();
//! use zk_client::blocking::Client;
//!
//! let client = Client::connect(hosts)?;
//! client.create("/app/mode", "normal").with_parents().send()?;
//!
//! let (node, mut watch) = client.get_data("/app/mode").watch().send()?;
//! client.set_data("/app/mode", "degraded").version(node.stat.version).send()?;
//! println!("{:?}", watch.recv()?);
//!
//! client.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Options, results, errors, retries and metrics are those of the [async client](crate::Client).
//! `zk_recipes::blocking` adds a mutex and a leader latch.
//!
//! # Async code
//!
//! A method that would block fails with [`AsyncContextError`] if it is called from a tokio task or
//! from `Runtime::block_on`, where it would stall other tasks. It works in `spawn_blocking` and
//! `block_in_place`. Handles can be dropped anywhere.

mod client;
mod receiver;
mod request;
mod runtime;

pub use client::Client;
pub use receiver::{Receiver, RecvError};
pub use request::{Multi, Request};
pub use runtime::AsyncContextError;
