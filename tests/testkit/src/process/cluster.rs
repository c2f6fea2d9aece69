//! An ensemble of server processes.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use super::{Server, error_context, reserve_port};
use crate::options::Options;
use crate::proxy::Proxy;

/// A set of [`Server`]s configured as one ensemble. The caller is responsible for starting them.
#[derive(Debug)]
pub struct Cluster {
    /// All members, with voters first and observers last. A member's server id is its index plus
    /// one.
    pub members: Vec<Server>,
    /// The quorum and election addresses of each member.
    peer_addrs: Vec<[SocketAddr; 2]>,
    voters: usize,
}

impl Cluster {
    /// Configures the members without starting them. Their files are stored in `directory/1`,
    /// `directory/2` and so on.
    ///
    /// # Errors
    /// If a directory cannot be written or a port cannot be reserved.
    pub fn new(
        options: &Options,
        directory: &Path,
        voters: usize,
        observers: usize,
    ) -> Result<Self, String> {
        let size = voters + observers;
        let mut cluster = Self {
            members: Vec::new(),
            peer_addrs: Vec::new(),
            voters,
        };
        for sid in (1..=size).map(|sid| sid.to_string()) {
            let member = Server::new(options, &directory.join(&sid))?;
            let myid = member.data_dir().join("myid");
            fs::write(&myid, sid).map_err(error_context("write", &myid))?;
            cluster.members.push(member);
            cluster.peer_addrs.push([reserve_port()?, reserve_port()?]);
        }
        for from in 0..size {
            for to in 0..size {
                cluster.route(from, to, cluster.peer_addrs[to]);
            }
        }
        Ok(cluster)
    }

    /// Rewrites the `server.N` lines of `member` to list only these voters and observers, at their
    /// current addresses. The change takes effect when the member restarts.
    pub fn configure(&mut self, member: usize, voters: &[usize], observers: &[usize]) {
        for to in 0..self.members.len() {
            match (voters.contains(&to), observers.contains(&to)) {
                (false, false) => self.members[member]
                    .options
                    .remove(&format!("server.{}", to + 1)),
                (is_voter, _) => self.put_line(member, to, self.peer_addrs[to], is_voter),
            }
        }
    }

    /// Reserves new quorum and election ports for `member`. Each member uses them once it has been
    /// [configured](Self::configure) again.
    ///
    /// # Errors
    /// If a port cannot be reserved.
    pub fn change_ports(&mut self, member: usize) -> Result<(), String> {
        self.peer_addrs[member] = [reserve_port()?, reserve_port()?];
        Ok(())
    }

    /// Returns the quorum and election addresses that a member listens on.
    #[must_use]
    pub fn peer_addrs(&self, member: usize) -> [SocketAddr; 2] {
        self.peer_addrs[member]
    }

    /// Returns the `server.N` line of `member` for a reconfiguration.
    #[must_use]
    pub fn server_line(&self, member: usize, role: &str) -> String {
        let ([quorum, election], clients) = (self.peer_addrs[member], self.members[member].addr());
        format!(
            "server.{}={quorum}:{}:{role};{clients}",
            member + 1,
            election.port()
        )
    }

    /// Routes all connections between members through proxies. Running members must be restarted to
    /// pick up the change.
    ///
    /// Returns a list of `([from, to], proxy)` pairs. Each proxy forwards connections from member
    /// `from` to member `to`.
    ///
    /// # Errors
    /// If a proxy fails to start.
    ///
    /// # Cancellation
    /// Not cancel safe. Some members may be left configured to use proxies that are no longer
    /// running.
    pub async fn route_through_proxies(&mut self) -> Result<Vec<([usize; 2], Proxy)>, String> {
        let mut proxies = Vec::new();
        for from in 0..self.members.len() {
            // Apache ZooKeeper connects back to the election address that a peer announces, which
            // would bypass the proxy. Announcing the wildcard address prevents that.
            let wildcard = |addr: SocketAddr| (Ipv4Addr::UNSPECIFIED, addr.port()).into();
            self.route(from, from, self.peer_addrs(from).map(wildcard));
            for to in (0..self.members.len()).filter(|to| *to != from) {
                let mut addrs = self.peer_addrs(to);
                for addr in &mut addrs {
                    let proxy = Proxy::start_unframed(*addr);
                    *addr = proxy.addr();
                    proxies.push(([from, to], proxy));
                }
                self.route(from, to, addrs);
            }
        }
        Ok(proxies)
    }

    /// Configures member `from` to reach member `to` at these quorum and election addresses.
    fn route(&mut self, from: usize, to: usize, addrs: [SocketAddr; 2]) {
        self.put_line(from, to, addrs, to < self.voters);
    }

    fn put_line(
        &mut self,
        from: usize,
        to: usize,
        [quorum, election]: [SocketAddr; 2],
        is_voter: bool,
    ) {
        let role = match is_voter {
            true => "participant",
            false => "observer",
        };
        let clients = self.members[to].addr();
        let line = format!("{quorum}:{}:{role};{clients}", election.port());
        let options = &mut self.members[from].options;
        options.put(&format!("server.{}", to + 1), line);
    }

    /// Returns the address on which each member accepts client connections.
    #[must_use]
    pub fn addrs(&self) -> Vec<SocketAddr> {
        self.members.iter().map(Server::addr).collect()
    }

    /// Returns a connect string that lists all members.
    #[must_use]
    pub fn connect_string(&self) -> String {
        let addrs: Vec<_> = self.addrs().iter().map(ToString::to_string).collect();
        addrs.join(",")
    }
}
