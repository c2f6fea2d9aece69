//! Helpers shared by the example programs in `src/bin`. See `README.md` for an index.

#[cfg(feature = "full")]
pub mod follow;
pub mod lock_history;
pub mod lock_queue;
pub mod lock_recorder;
pub mod logging;
pub mod pipeline;
#[cfg(feature = "full")]
pub mod processes;
pub mod server;
pub mod session_killer;
#[cfg(feature = "full")]
pub mod sys;

/// Compiles the Rust code in the README and the guide as doctests.
#[cfg(doctest)]
mod guide {
    #[doc = include_str!("../../README.md")]
    mod readme {}
    #[doc = include_str!("../../zk-recipes/README.md")]
    mod recipes_readme {}
    #[doc = include_str!("../../zk-server-lite/README.md")]
    mod server_readme {}
    #[doc = include_str!("../../docs/blocking.md")]
    mod blocking {}
    #[doc = include_str!("../../docs/client.md")]
    mod client {}
    #[doc = include_str!("../../docs/getting-started.md")]
    mod getting_started {}
    #[doc = include_str!("../../docs/migration/curator.md")]
    mod curator {}
    #[doc = include_str!("../../docs/migration/kazoo.md")]
    mod kazoo {}
    #[doc = include_str!("../../docs/migration/rust-clients.md")]
    mod rust_clients {}
    #[doc = include_str!("../../docs/operations/deployment.md")]
    mod deployment {}
    #[doc = include_str!("../../docs/operations/security.md")]
    mod security {}
    #[doc = include_str!("../../docs/recipes/barriers.md")]
    mod barriers {}
    #[doc = include_str!("../../docs/recipes/caches.md")]
    mod caches {}
    #[doc = include_str!("../../docs/recipes/configuration.md")]
    mod configuration {}
    #[doc = include_str!("../../docs/recipes/counters.md")]
    mod counters {}
    #[doc = include_str!("../../docs/recipes/leader-election.md")]
    mod leader_election {}
    #[doc = include_str!("../../docs/recipes/locks.md")]
    mod locks {}
    #[doc = include_str!("../../docs/recipes/membership.md")]
    mod membership {}
    #[doc = include_str!("../../docs/recipes/partitions.md")]
    mod partitions {}
    #[doc = include_str!("../../docs/recipes/queues.md")]
    mod queues {}
    #[doc = include_str!("../../docs/recipes/scheduled-jobs.md")]
    mod scheduled_jobs {}
    #[doc = include_str!("../../docs/recipes/service-discovery.md")]
    mod service_discovery {}
    #[doc = include_str!("../../docs/recipes/two-phase-commit.md")]
    mod two_phase_commit {}
    #[doc = include_str!("../../docs/sessions.md")]
    mod sessions {}
}
