//! The AdminServer's commands: their names, who may run them, and the JSON envelope.

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::json;

use super::job_queue::JobQueue;
use super::response::{self, Budget, Fields, JSON, Response};
use super::{ensemble, reports};
use crate::admin::NOT_SERVING;
use crate::runtime::shared::Shared;
use crate::runtime::shutdown::ShuttingDown;

/// When a command may run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    /// Always.
    Unconditional,
    /// While the server serves requests.
    Serving,
    /// Like `Serving`. Its cost grows with the load, so it runs in the slow queue.
    Slow,
    /// Like `Slow`, and only if its four-letter word is enabled.
    Restricted,
    /// Only if its four-letter word is enabled, with or without a quorum.
    RestrictedUnconditional,
}

struct Command {
    /// The primary name, then the aliases. A restricted command's last name is its word.
    names: &'static [&'static str],
    class: Class,
    run: fn(&Shared, query: &str) -> Fields,
}

macro_rules! commands {
    ($($names:tt $class:ident $run:expr;)+) => {
        &[$(Command { names: &$names, class: Class::$class, run: $run }),+]
    };
}

const COMMANDS: &[Command] = commands! {
    ["configuration", "conf", "config"] Serving |shared, _| Ok(reports::configuration(shared));
    ["connection_stat_reset", "crst"] Restricted |shared, _| reports::connection_stat_reset(shared);
    ["connections", "cons"] Restricted |shared, _| reports::connections(shared);
    ["dirs"] Serving |shared, _| Ok(reports::dirs(shared));
    ["dump"] Restricted |shared, _| reports::dump(shared);
    ["environment", "env", "envi"] Unconditional |_, _| Ok(reports::environment());
    ["get_trace_mask", "gtmk"] Unconditional |shared, _| Ok(reports::trace_mask(shared));
    ["hash"] Serving |shared, _| reports::hash(shared);
    ["initial_configuration", "icfg"] Serving |shared, _| {
        Ok(reports::initial_configuration(shared))
    };
    ["is_read_only", "isro"] Serving |shared, _| reports::is_read_only(shared);
    ["last_snapshot", "lsnp"] Serving |shared, _| Ok(reports::last_snapshot(shared));
    ["leader", "lead"] Serving |shared, _| ensemble::leader(shared);
    ["monitor", "mntr"] Unconditional |shared, _| reports::monitor(shared);
    // This server keeps no statistics per observer, so there is nothing to reset.
    ["observer_connection_stat_reset", "orst"] Serving |_, _| Ok(json!({}));
    ["observers", "obsr"] Serving |shared, _| ensemble::observers(shared);
    ["ruok"] Serving |_, _| Ok(json!({}));
    ["server_stats", "srvr"] Serving |shared, _| reports::server_stats(shared);
    ["set_trace_mask", "stmk"] RestrictedUnconditional |shared, query| {
        Ok(reports::set_trace_mask(shared, query))
    };
    ["stat_reset", "srst"] Restricted |shared, _| reports::stat_reset(shared);
    ["stats", "stat"] Slow |shared, _| reports::stats(shared);
    ["system_properties", "sysp"] Unconditional |shared, _| Ok(reports::system_properties(shared));
    ["voting_view"] Serving |shared, _| ensemble::voting_view(shared);
    ["watch_summary", "wchs"] Serving |shared, _| reports::watch_summary(shared);
    ["watches", "wchc"] Restricted |shared, _| reports::watches(shared);
    ["watches_by_path", "wchp"] Restricted |shared, _| reports::watches_by_path(shared);
    ["zabstate"] Unconditional |shared, _| ensemble::zab_state(shared);
};

impl Command {
    /// Returns the four-letter word that must be enabled for this command to run.
    fn required_word(&self) -> Option<&'static str> {
        let is_restricted = matches!(
            self.class,
            Class::Restricted | Class::RestrictedUnconditional
        );
        self.names.last().copied().filter(|_| is_restricted)
    }

    /// Returns the reply to a request for `name`, which is one of this command's names.
    fn execute(&self, shared: &Shared, name: &str, query: &str) -> Result<String, ShuttingDown> {
        let works_without_quorum = matches!(
            self.class,
            Class::Unconditional | Class::RestrictedUnconditional
        );
        if !works_without_quorum && !shared.lock()?.engine.accepts_requests() {
            // Apache ZooKeeper does not resolve the alias in this case.
            let reply = json!({ "command": name, "error": NOT_SERVING });
            return Ok(format!("{reply:#}\n"));
        }
        let mut reply = (self.run)(shared, query)?;
        reply["command"] = self.names[0].into();
        // Indexing inserts `null` if the command has set no error.
        reply["error"] = reply["error"].take();
        Ok(format!("{reply:#}\n"))
    }
}

/// Runs commands, so that slow ones do not delay the others.
pub(super) struct Commands {
    fast: JobQueue,
    slow: JobQueue,
    budget: Budget,
}

impl Commands {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        Self {
            fast: JobQueue::new(shared),
            slow: JobQueue::new(shared),
            budget: Budget::new(),
        }
    }

    /// Runs the command that has the name or alias `name`.
    pub(super) async fn run(
        &self,
        shared: &Shared,
        name: &str,
        query: &str,
    ) -> Result<Response, ShuttingDown> {
        let Some(command) = COMMANDS
            .iter()
            .find(|command| command.names.contains(&name))
        else {
            // Apache ZooKeeper also responds with 200.
            let message = format!("Unknown command: {name}");
            return Ok(error(StatusCode::OK, name, &message));
        };
        if let Some(word) = command.required_word()
            && !shared.config.four_letter_words.allows(word)
        {
            let message = format!("This command is disabled; add {word} to 4lw.commands.whitelist");
            return Ok(error(StatusCode::FORBIDDEN, command.names[0], &message));
        }
        let queue = match command.class {
            Class::Slow | Class::Restricted => &self.slow,
            _ => &self.fast,
        };
        let (name, query, budget) = (name.to_owned(), query.to_owned(), self.budget.clone());
        queue
            .run(move |shared| Ok(budget.respond(JSON, command.execute(shared, &name, &query)?)))
            .await
    }
}

/// Returns the reply of a command that has failed.
pub(super) fn error(status: StatusCode, command: &str, message: &str) -> Response {
    response::json(status, &json!({ "command": command, "error": message }))
}

/// Returns a page with a link to each command.
pub(super) fn index(command_url: &str) -> Response {
    let names = COMMANDS.iter().map(|command| command.names[0]);
    let names = names.chain(["restore", "snapshot"]);
    let links = names.map(|name| format!("<a href=\"{command_url}/{name}\">{name}</a>\n<br/>\n"));
    response::full(StatusCode::OK, "text/html", links.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Word;

    #[test]
    fn restricted_commands_name_a_four_letter_word() {
        for word in COMMANDS.iter().filter_map(Command::required_word) {
            assert!(Word::parse(word.as_bytes().try_into().unwrap()).is_some());
        }
    }
}
