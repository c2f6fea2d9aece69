//! The parts that all recipes share. This page says which file decides what.
//!
//! A recipe is a type that takes a client and a path. It has names for its nodes, a rule and options. Whatever more than one
//! recipe has to decide is decided here:
//!
//! | question | decided in | pure |
//! |---|---|---|
//! | What do known recipes name their nodes? | [`names`] | yes |
//! | What does the number at the end of a node's name say? | [`sequence`] | yes |
//! | Who waits for whom in a queue? The rule is a value, a [`Role`](order::Role) for each kind of node. | [`order`] | yes |
//! | Is something still held? | [`hold_state`] | yes |
//! | When must work under it stop? | [`stop`] | yes |
//! | Is the client connected, suspended or without a session? | [`connection`] | |
//! | Which requests are repeated, and for how long? | [`client_views`] | |
//! | How long may a recipe wait for other clients? | [`wait_timeout`] | |
//! | Is there exactly one node of ours, and none when nobody needs it any more? | [`node`] | |
//! | Was a transaction done whose answer was lost? | [`commit_marker`] | |
//! | Where does an error go if its caller was cancelled? | [`background_result`] | |
//! | Who is in the queue? | [`queue`] | |
//! | Who can be moved to the end of a queue? | [`movable`] | yes |
//! | Is it our turn? | [`contender`] | |
//! | What follows a lost session: queue again, or fail? | [`acquisition`] | |
//! | Is the node that holds still there? | [`hold`] | |
//! | Is a node there for as long as a process wants it? | [`managed_node`] | its decisions |
//! | Are the children of a path, or is a node, as somebody waits for? | [`wait_until`] | |
//! | What happens at a path or below it, in whatever session? | [`persistent_watch`] | |
//! | What is below a path, in memory and equal to the server's? | [`tree_cache`] | all but its task |
//! | Which children does a path have, with which data, and what is different since the last time? | [`children`] | |
//! | When is work dropped, and who is told of a change? | [`hold_set`] | |
//!
//! The files here report a request that fails, a session that ends and a node that is gone as a [`AttemptError`](attempt_error::AttemptError).
//! Recipes turn it into an [`Error`](crate::Error), and whatever they hold into a [`Guard`](crate::Guard).
//!
//! No recipe reads sequence numbers, sleeps between retries, or follows the session by itself.

pub(crate) mod acquisition;
pub(crate) mod attempt_error;
pub(crate) mod background_result;
pub(crate) mod children;
pub(crate) mod client_views;
pub(crate) mod commit_marker;
pub(crate) mod connection;
pub(crate) mod contender;
pub(crate) mod hold;
pub(crate) mod hold_set;
pub(crate) mod hold_state;
pub(crate) mod managed_node;
pub(crate) mod movable;
pub(crate) mod names;
pub(crate) mod node;
pub(crate) mod order;
pub(crate) mod persistent_watch;
pub(crate) mod queue;
pub(crate) mod sequence;
pub(crate) mod stop;
pub(crate) mod stream;
pub(crate) mod tree_cache;
pub(crate) mod wait_timeout;
pub(crate) mod wait_until;
