//! Tests for the man pages and the completion scripts. The scripts are tested in real shells.

use std::process::Command;

use tempfile::TempDir;

use crate::support::{Fixture, zk};
use crate::terminal::Terminal;

/// Starts `shell` in a terminal, with `zk` on its `PATH`.
fn start_shell(shell: &str, args: &[&str], fixture: &Fixture) -> Terminal {
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_zk"));
    let bin_dir = program.parent().expect("the binary has a parent directory");
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new(shell);
    command
        .args(args)
        .env("PATH", format!("{}:{path}", bin_dir.display()))
        .env("PS1", "ready> ")
        .env("ZK_SERVERS", fixture.addr.to_string());
    Terminal::start(&command)
}

fn assert_completes_command_and_path(terminal: &mut Terminal) {
    // Some shells list the candidates below the line being edited.
    let has_line = |end: &'static str| {
        move |screen: &str| screen.lines().any(|line| line.trim_end().ends_with(end))
    };
    terminal.send_keys("zk getA\t");
    terminal.wait_for_text("getAllChildrenNumber");
    terminal.send_keys("c\t");
    terminal.wait_for_screen("the command is completed", has_line("zk getAcl"));
    terminal.send_keys("/oth\t");
    terminal.wait_for_screen("the path is completed", has_line("zk getAcl /other"));
    terminal.send_keys("\r");
    terminal.wait_for_text("world:anyone:cdrwa");
}

fn populated_fixture() -> Fixture {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "-p", "/app/a"]);
    fixture.zk_ok(&["create", "/other"]);
    fixture
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn bash_completes_commands_and_paths() {
    let fixture = populated_fixture();
    let mut bash = start_shell("bash", &["--norc", "--noprofile", "-i"], &fixture);
    bash.send_keys(
        "bind 'set show-all-if-ambiguous on'; eval \"$(zk completion bash)\"; echo read$((1))\r",
    );
    bash.wait_for_text("read1\n");
    assert_completes_command_and_path(&mut bash);
}

/// Node names are untrusted input, so the shell must never execute them as commands.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn bash_quotes_node_names_and_handles_servers_with_ports() {
    let fixture = Fixture::start();
    for name in [
        "run;touch pwned",
        "dollar$(touch pwned)",
        "my file",
        "port:a",
        "port:b",
    ] {
        fixture.zk_ok(&["create", "-p", &format!("/odd/{name}"), name]);
    }
    let dir = TempDir::new().unwrap();
    let mut bash = start_shell("bash", &["--norc", "--noprofile", "-i"], &fixture);
    // `clear` is part of ncurses, which may not be installed.
    bash.send_keys("clear() { printf '\\033[H\\033[2J'; }\r");
    let prepare = format!(
        "cd {}; eval \"$(zk completion bash)\"; unset ZK_SERVERS; clear",
        dir.path().display()
    );
    bash.send_keys(&format!("{prepare}; echo read$((1))\r"));
    bash.wait_for_screen("bash is ready", |screen| screen.starts_with("read1\n"));
    let servers = [
        format!("-s {}", fixture.addr),
        format!("--servers={}", fixture.addr),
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
        bash.send_keys(&format!("clear; zk {servers} get {typed}\t{rest}\r"));
        let expected = format!("{data}{rest}\nready>");
        bash.wait_for_screen(&expected, |screen| screen.starts_with(&expected));
    }
    assert!(!dir.path().join("pwned").exists());
}

#[test]
#[ignore = "needs zsh"]
fn zsh_completes_commands_and_paths() {
    let fixture = populated_fixture();
    let mut zsh = start_shell("zsh", &["-f", "-i"], &fixture);
    zsh.send_keys(
        "autoload -U compinit; compinit -D -u; source <(zk completion zsh); echo read$((1))\r",
    );
    zsh.wait_for_text("read1\n");
    assert_completes_command_and_path(&mut zsh);
}

#[test]
#[ignore = "needs fish"]
fn fish_completes_commands_and_paths() {
    let fixture = populated_fixture();
    let mut fish = start_shell("fish", &["--no-config"], &fixture);
    fish.send_keys("zk completion fish | source; echo read(math 0 + 1)\r");
    fish.wait_for_text("read1\n");
    assert_completes_command_and_path(&mut fish);
}

#[test]
fn man_generates_main_and_subcommand_pages() {
    let fixture = Fixture::start();
    let dir = TempDir::new().unwrap();
    fixture.zk_ok(&["man".as_ref(), dir.path().as_os_str()]);
    let page = std::fs::read_to_string(dir.path().join("zk-lock.1")).unwrap();
    assert!(
        page.contains(".TH") && page.contains("zk lock /locks/report"),
        "{page}"
    );
    let main_page = std::fs::read_to_string(dir.path().join("zk.1")).unwrap();
    assert_eq!(fixture.zk_ok(&["man"]), main_page);
    let missing_dir = zk(fixture.addr, &["man", "/nowhere/at/all"])
        .output()
        .unwrap();
    assert_eq!(missing_dir.status.code(), Some(1));
}
