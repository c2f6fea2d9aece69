//! What other programs read of `zk`: completion files, which real shells use here, and manual pages.

use std::process::Command;

use tempfile::TempDir;

use crate::support::{Fixture, zk};
use crate::terminal::Terminal;

/// Starts a shell at a terminal, with `zk` on its `PATH`.
fn start(shell: &str, arguments: &[&str], world: &Fixture) -> Terminal {
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_zk"));
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new(shell);
    command
        .args(arguments)
        .env(
            "PATH",
            format!("{}:{path}", program.parent().expect("a folder").display()),
        )
        .env("PS1", "ready> ")
        .env("ZK_SERVERS", world.addr.to_string());
    Terminal::start(&command)
}

fn completes(terminal: &mut Terminal) {
    // Some shells show the list below the line that they complete.
    let has_line = |end: &'static str| {
        move |screen: &str| screen.lines().any(|line| line.trim_end().ends_with(end))
    };
    terminal.press("zk getA\t");
    terminal.shows("getAllChildrenNumber");
    terminal.press("c\t");
    terminal.becomes("the command is complete", has_line("zk getAcl"));
    terminal.press("/oth\t");
    terminal.becomes("the path is complete", has_line("zk getAcl /other"));
    terminal.press("\r");
    terminal.shows("world:anyone:cdrwa");
}

fn world() -> Fixture {
    let world = Fixture::start();
    world.text(&["create", "-p", "/app/a"]);
    world.text(&["create", "/other"]);
    world
}

#[test]
fn bash_completes_commands_and_paths() {
    let world = world();
    let mut bash = start("bash", &["--norc", "--noprofile", "-i"], &world);
    bash.press(
        "bind 'set show-all-if-ambiguous on'; source <(zk completion bash); echo read$((1))\r",
    );
    bash.shows("read1\n");
    completes(&mut bash);
}

/// Names of nodes are text of others: what stands there must not be run.
#[test]
fn bash_quotes_the_names_of_nodes_and_knows_servers_with_ports() {
    let world = Fixture::start();
    for name in [
        "run;touch pwned",
        "dollar$(touch pwned)",
        "my file",
        "port:a",
        "port:b",
    ] {
        world.text(&["create", "-p", &format!("/odd/{name}"), name]);
    }
    let folder = TempDir::new().unwrap();
    let mut bash = start("bash", &["--norc", "--noprofile", "-i"], &world);
    // `clear` belongs to ncurses, which may not be installed.
    bash.press("clear() { printf '\\033[H\\033[2J'; }\r");
    let prepare = format!(
        "cd {}; source <(zk completion bash); unset ZK_SERVERS; clear",
        folder.path().display()
    );
    bash.press(&format!("{prepare}; echo read$((1))\r"));
    bash.becomes("bash is ready", |screen| screen.starts_with("read1\n"));
    let servers = [
        format!("-s {}", world.addr),
        format!("--servers={}", world.addr),
    ];
    for (typed, servers, data) in [
        ("/odd/ru", &servers[0], "run;touch pwned"),
        ("/odd/dol", &servers[0], "dollar$(touch pwned)"),
        ("\"/odd/dol", &servers[1], "dollar$(touch pwned)"),
        ("'/odd/ru", &servers[0], "run;touch pwned"),
        ("/odd/my\\ ", &servers[1], "my file"),
        ("/odd/port:", &servers[0], "port:"),
    ] {
        let rest = if data == "port:" { "b" } else { "" };
        bash.press(&format!("clear; zk {servers} get {typed}\t{rest}\r"));
        let answer = format!("{data}{rest}\nready>");
        bash.becomes(&answer, |screen| screen.starts_with(&answer));
    }
    assert!(!folder.path().join("pwned").exists());
}

#[test]
#[ignore = "needs zsh"]
fn zsh_completes_commands_and_paths() {
    let world = world();
    let mut zsh = start("zsh", &["-f", "-i"], &world);
    zsh.press(
        "autoload -U compinit; compinit -D -u; source <(zk completion zsh); echo read$((1))\r",
    );
    zsh.shows("read1\n");
    completes(&mut zsh);
}

#[test]
#[ignore = "needs fish"]
fn fish_completes_commands_and_paths() {
    let world = world();
    let mut fish = start("fish", &["--no-config"], &world);
    fish.press("zk completion fish | source; echo read(math 0 + 1)\r");
    fish.shows("read1\n");
    completes(&mut fish);
}

#[test]
fn manual_pages_are_written_for_all_commands() {
    let world = Fixture::start();
    let folder = TempDir::new().unwrap();
    world.text(&["man".as_ref(), folder.path().as_os_str()]);
    let page = std::fs::read_to_string(folder.path().join("zk-lock.1")).unwrap();
    assert!(
        page.contains(".TH") && page.contains("zk lock /locks/report"),
        "{page}"
    );
    let main = std::fs::read_to_string(folder.path().join("zk.1")).unwrap();
    assert_eq!(world.text(&["man"]), main);
    let nowhere = zk(world.addr, &["man", "/nowhere/at/all"])
        .output()
        .unwrap();
    assert_eq!(nowhere.status.code(), Some(1));
}
