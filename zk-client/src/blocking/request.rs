//! Blocking wrappers of the async client's operation builders.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use zk_proto::{Acl, CreateMode, OpCode, Stat, Zxid};

use super::receiver::{Once, Receiver};
use super::runtime::Runtime;
use crate::error::{Error, ErrorKind, Outcome};
use crate::ops::{
    AclList, Children, Create, Created, Delete, Exists, GetAcl, GetChildren, GetData, MultiError,
    MultiResults, NodeData, SetAcl, SetData, Watch, WatchedExists, WatchedGetChildren,
    WatchedGetData,
};
use crate::watch::WatchedEvent;

/// A call's timeout, and what its errors say about it.
#[derive(Debug)]
pub(super) struct Call<'a> {
    runtime: &'a Arc<Runtime>,
    op: OpCode,
    path: Option<String>,
    timeout: Option<Duration>,
}

impl<'a> Call<'a> {
    pub(super) fn new(runtime: &'a Arc<Runtime>, op: OpCode, path: Option<&str>) -> Self {
        Self {
            runtime,
            op,
            path: path.map(str::to_owned),
            timeout: None,
        }
    }

    /// Blocks on `work`. Fails if the thread may not block, or if the timeout passes.
    pub(super) fn run<F: Future>(self, work: F) -> Result<F::Output, Error> {
        let result = self.runtime.block_on(async {
            match self.timeout {
                Some(timeout) => tokio::time::timeout(timeout, work).await.ok(),
                None => Some(work.await),
            }
        });
        let is_write = matches!(
            self.op,
            OpCode::CREATE | OpCode::DELETE | OpCode::SET_DATA | OpCode::SET_ACL | OpCode::MULTI
        );
        let (kind, outcome) = match result {
            Ok(Some(output)) => return Ok(output),
            Ok(None) if is_write => (ErrorKind::DeadlineExceeded, Outcome::Unknown),
            Ok(None) => (ErrorKind::DeadlineExceeded, Outcome::NotDone),
            Err(error) => (ErrorKind::InvalidRequest(Arc::new(error)), Outcome::NotDone),
        };
        Err(Error::new(self.op, self.path, kind, outcome))
    }
}

/// An operation on one node. Set its options, and then call `send`.
///
/// `B` is the async builder, which documents the options, the result and the errors. The
/// [client](super::Client) has examples.
#[derive(Debug)]
#[must_use = "a request does nothing until `send` is called"]
pub struct Request<'a, B> {
    pub(super) call: Call<'a>,
    pub(super) builder: B,
}

impl<B> Request<'_, B> {
    /// Limits the call, including its retries, to `timeout`.
    ///
    /// It then fails with [`DeadlineExceeded`](ErrorKind::DeadlineExceeded). The outcome of a write
    /// is unknown, because the server may still apply it. Without a timeout, a call waits until the
    /// client's [retry policy](crate::retry) gives up.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.call.timeout = Some(timeout);
        self
    }
}

/// Forwards the listed options of a builder, and implements `send`. A closure after the output
/// type converts the async result.
macro_rules! request {
    ($builder:ident -> $output:ty $(= $convert:expr)?;
     $($option:ident($($arg:ident: $type:ty)?) $(-> $next:ident)?),*) => {
        impl<'a> Request<'a, $builder<'a>> {
            $(
                #[doc = concat!("See [`", stringify!($builder), "::", stringify!($option), "`].")]
                pub fn $option(self $(, $arg: $type)?) -> request!(@type 'a $($next)?) {
                    Request { call: self.call, builder: self.builder.$option($($arg)?) }
                }
            )*

            /// Sends the request and blocks until it completes.
            ///
            /// # Errors
            ///
            #[doc = concat!("The errors of [`", stringify!($builder), "::send`]. Also fails if")]
            /// the [timeout](Self::timeout) passes, or if called from async code.
            pub fn send(self) -> Result<$output, Error> {
                let _runtime = self.call.runtime;
                let result = self.call.run(self.builder.send())?;
                result$(.map(|output| $convert(_runtime, output)))?
            }
        }
    };
    (@type $a:lifetime) => { Self };
    (@type $a:lifetime $next:ident) => { Request<$a, $next<$a>> };
}

request!(Create -> Created;
    mode(mode: CreateMode), ttl(ttl: Duration), acl(acl: impl Into<Vec<Acl>>), with_parents(),
    with_container_parents(), parents_acl(acl: impl Into<Vec<Acl>>), protected(),
    idempotent(), or_set_data());
request!(Delete -> ();
    version(version: i32), quietly(), czxid(czxid: Zxid), unique_name(), idempotent(), guaranteed(),
    with_children(), batch(nodes: usize));
request!(SetData -> Stat; version(version: i32), idempotent());
request!(GetAcl -> AclList;);
request!(SetAcl -> Stat; version(aversion: i32));
request!(Exists -> Option<Stat>; watch() -> WatchedExists);
request!(GetData -> NodeData; watch() -> WatchedGetData);
request!(GetChildren -> Children; watch() -> WatchedGetChildren);
request!(WatchedExists -> (Option<Stat>, Receiver<WatchedEvent>) = with_receiver;);
request!(WatchedGetData -> (NodeData, Receiver<WatchedEvent>) = with_receiver;);
request!(WatchedGetChildren -> (Children, Receiver<WatchedEvent>) = with_receiver;);
request!(Watch -> Receiver<WatchedEvent> = Receiver::new; recursive(), buffer(events: usize));

fn with_receiver<T>(
    runtime: &Arc<Runtime>,
    (value, watch): (T, crate::OneshotWatch),
) -> (T, Receiver<WatchedEvent>) {
    (value, Receiver::new(runtime, Once(Some(watch))))
}

/// A transaction. Add operations with the methods of the async [`Multi`](crate::Multi), and then
/// call [`commit`](Self::commit).
///
/// ```
/// # let server = zk_server_lite::ZkServer::start_blocking()?;
/// # let client = zk_client::blocking::Client::connect(server.connect_string())?;
/// let mut multi = client.multi();
/// multi.create("/orders", "");
/// multi.create("/orders/7", "paid");
/// multi.commit()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use = "a multi does nothing until `commit` is called"]
pub struct Multi<'a>(pub(super) Request<'a, crate::Multi<'a>>);

impl Multi<'_> {
    /// Limits the commit to `timeout`. See [`Request::timeout`].
    pub fn timeout(self, timeout: Duration) -> Self {
        Self(self.0.timeout(timeout))
    }

    /// Applies all operations or none, and blocks until the result is known.
    ///
    /// # Errors
    ///
    /// The errors of the async [`commit`](crate::Multi::commit). Also fails if the
    /// [timeout](Self::timeout) passes, or if called from async code.
    pub fn commit(self) -> Result<MultiResults, MultiError> {
        let Request { call, builder } = self.0;
        let to_multi_error = builder.request_error();
        call.run(builder.commit()).map_err(to_multi_error)?
    }
}

impl<'a> Deref for Multi<'a> {
    type Target = crate::Multi<'a>;

    fn deref(&self) -> &Self::Target {
        &self.0.builder
    }
}

impl DerefMut for Multi<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0.builder
    }
}
