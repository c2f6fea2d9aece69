//! The request record for dynamic reconfiguration.

use crate::jute::{Ustring, record};

record! {
    /// A request to change the ensemble's membership.
    ///
    /// The reply is a [`GetDataResponse`](super::GetDataResponse) that contains the new
    /// configuration.
    pub struct ReconfigRequest<'a> {
        /// The servers to add or update, as comma-separated `server.N=...` entries, or null.
        pub joining_servers: Ustring<'a>,
        /// The comma-separated ids of the servers to remove, or null.
        pub leaving_servers: Ustring<'a>,
        /// The complete new membership, or null.
        ///
        /// Mutually exclusive with `joining_servers` and `leaving_servers`.
        pub new_members: Ustring<'a>,
        /// The expected version of the current configuration, or -1 to match any version.
        pub cur_config_id: i64,
    }
}
