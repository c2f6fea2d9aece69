//! Helpers that start a server and run `zk` processes against it.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStderr, ChildStdout, Command, Output, Stdio};

use testkit::options::Options;
use testkit::process::{send_signal, unignore_signals};
use testkit::wait::wait_until;
use tests::server::TestServer;
use zk_client::Client;

/// A test fixture that provides a dedicated server for one test.
pub(crate) struct Fixture {
    pub(crate) target: TestServer,
    /// The address that all of the test's clients connect to. Using a single ensemble member
    /// ensures that they see each other's writes.
    pub(crate) addr: SocketAddr,
}

impl Fixture {
    pub(crate) fn start() -> Self {
        Self::with_options(Options::default())
    }

    pub(crate) fn with_options(options: Options) -> Self {
        unignore_signals();
        let target = TestServer::real_blocking(options);
        let addr = target.addr();
        Self { target, addr }
    }

    /// Connects an SDK client to the same server as `zk`.
    pub(crate) async fn client(&self) -> Client {
        let client = Client::connect(self.addr.to_string()).await;
        client.expect("the client connects")
    }

    /// Runs `zk` with the space-separated arguments in `line`.
    pub(crate) fn run(&self, line: &str) -> ProcessOutput {
        self.zk(&words(line))
    }

    /// Like [`zk_ok`](Self::zk_ok), with the space-separated arguments in `line`.
    #[track_caller]
    pub(crate) fn run_ok(&self, line: &str) -> String {
        self.zk_ok(&words(line))
    }

    /// Asserts that [`run_ok`](Self::run_ok) prints exactly `stdout`.
    #[track_caller]
    pub(crate) fn assert_prints(&self, line: &str, stdout: &str) {
        assert_eq!(self.run_ok(line), stdout, "zk {line}");
    }

    /// Returns a command that runs `script` in `sh`, with the path of `zk` as `$0`.
    pub(crate) fn sh(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script, env!("CARGO_BIN_EXE_zk")]);
        command.env("ZK_SERVERS", self.addr.to_string());
        command
    }

    /// Waits until the lock or election at `path` has `count` participants.
    #[track_caller]
    pub(crate) fn wait_for_participants(&self, path: &str, count: usize) {
        wait_until(&format!("{path} has {count} participants"), || {
            self.zk_ok(&["participants", path]).lines().count() == count
        });
    }

    /// Runs `zk` to completion with empty stdin.
    pub(crate) fn zk<S: AsRef<OsStr>>(&self, args: &[S]) -> ProcessOutput {
        self.zk_with_input(b"", args)
    }

    pub(crate) fn zk_with_input<S: AsRef<OsStr>>(&self, input: &[u8], args: &[S]) -> ProcessOutput {
        let mut child = self.command(args).spawn().expect("zk starts");
        let mut stdin = child.stdin.take().expect("stdin is piped");
        // The process may exit without reading its input.
        drop(stdin.write_all(input));
        drop(stdin);
        ProcessOutput::from_output(child.wait_with_output().expect("zk exits"))
    }

    /// Runs `zk` with `ZK_SERVERS` unset, so `args` must specify the servers.
    pub(crate) fn zk_without_env(&self, args: &[&str]) -> ProcessOutput {
        let output = self.command(args).env_remove("ZK_SERVERS").output();
        ProcessOutput::from_output(output.expect("zk starts"))
    }

    pub(crate) fn spawn_zk<S: AsRef<OsStr>>(&self, args: &[S]) -> Process {
        Process::spawn(self.command(args))
    }

    /// Runs `zk`, asserts that it succeeds with empty stderr, and returns its stdout.
    #[track_caller]
    pub(crate) fn zk_ok<S: AsRef<OsStr>>(&self, args: &[S]) -> String {
        self.zk(args).assert_exit(0, "").stdout_text()
    }

    fn command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        zk(self.addr, args)
    }
}

/// Splits a command line whose arguments contain no spaces.
pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns the arguments in `line`, followed by a command that runs the shell script `script`.
pub(crate) fn with_script<'a>(line: &'a str, script: &'a str) -> Vec<&'a str> {
    [words(line), vec!["--", "sh", "-c", script]].concat()
}

/// Returns a `zk` command that connects to `server`, which may be a proxy.
pub(crate) fn zk<S: AsRef<OsStr>>(server: SocketAddr, args: &[S]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    command
        .env("ZK_SERVERS", server.to_string())
        .env_remove("ZK_AUTH")
        .env_remove("ZK_CLIENT_CONFIGURATION")
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// The exit status and output of a finished process.
#[derive(Debug)]
pub(crate) struct ProcessOutput {
    pub(crate) status: i32,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl ProcessOutput {
    fn from_output(output: Output) -> Self {
        Self {
            status: output.status.code().expect("zk is not killed by a signal"),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).expect("stderr is UTF-8"),
        }
    }

    pub(crate) fn stdout_text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    #[track_caller]
    pub(crate) fn assert_status(&self, status: i32) -> &Self {
        assert_eq!(self.status, status, "{}", self.stderr);
        self
    }

    /// Asserts the exit status and all of stderr.
    #[track_caller]
    pub(crate) fn assert_exit(&self, status: i32, stderr: impl AsRef<str>) -> &Self {
        let actual = (self.status, &*self.stderr);
        assert_eq!(actual, (status, stderr.as_ref()), "{}", self.stdout_text());
        self
    }

    /// Asserts the exit status and all of stdout.
    #[track_caller]
    pub(crate) fn assert_output(&self, status: i32, stdout: impl AsRef<str>) -> &Self {
        assert_eq!(self.stdout_text(), stdout.as_ref(), "{}", self.stderr);
        self.assert_status(status)
    }

    /// Asserts the exit status, and that stderr contains `part`.
    #[track_caller]
    pub(crate) fn assert_error(&self, status: i32, part: &str) -> &Self {
        self.assert_status(status).assert_stderr_has(part)
    }

    #[track_caller]
    pub(crate) fn assert_stderr_has(&self, part: &str) -> &Self {
        assert_contains(&self.stderr, part);
        self
    }

    #[track_caller]
    pub(crate) fn assert_stderr_starts(&self, prefix: &str) -> &Self {
        assert_starts_with(&self.stderr, prefix);
        self
    }

    #[track_caller]
    pub(crate) fn assert_stderr_ends(&self, suffix: &str) -> &Self {
        assert_ends_with(&self.stderr, suffix);
        self
    }
}

/// A running child process, which is killed on drop.
pub(crate) struct Process {
    pub(crate) child: Child,
    /// `None` once the test has closed the pipe.
    stdout: Option<BufReader<ChildStdout>>,
    stderr: BufReader<ChildStderr>,
}

impl Process {
    pub(crate) fn spawn(mut command: Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn().expect("zk starts");
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");
        Self {
            child,
            stdout: Some(BufReader::new(stdout)),
            stderr: BufReader::new(stderr),
        }
    }

    /// Reads a line from stdout, without the newline. Returns an empty string at EOF.
    pub(crate) fn read_line(&mut self) -> String {
        next_line(self.stdout.as_mut().expect("stdout is still open"))
    }

    /// Asserts that the next line of stdout is `expected`.
    #[track_caller]
    pub(crate) fn expect_line(&mut self, expected: &str) {
        assert_eq!(self.read_line(), expected);
    }

    pub(crate) fn read_stderr_line(&mut self) -> String {
        next_line(&mut self.stderr)
    }

    pub(crate) fn signal(&self, name: &str) {
        let signal = format!("SIG{name}")
            .parse()
            .expect("the signal name is valid");
        send_signal(self.child.id(), signal);
    }

    pub(crate) fn write_stdin(&mut self, input: &[u8]) {
        let stdin = self.child.stdin.as_mut().expect("stdin is still open");
        stdin.write_all(input).expect("the process accepts input");
    }

    /// Blocks until stdout has data, without consuming it.
    pub(crate) fn wait_for_output(&mut self) {
        let stdout = self.stdout.as_mut().expect("stdout is still open");
        assert!(
            !stdout.fill_buf().expect("stdout is readable").is_empty(),
            "the process exited without output"
        );
    }

    /// Closes the read end of the stdout pipe.
    ///
    /// A process that another test is starting has a copy of it until `exec`. A test in which the
    /// very next write must fail therefore needs [`testkit::process::isolate`].
    pub(crate) fn close_stdout(&mut self) {
        self.stdout = None;
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child
            .try_wait()
            .expect("the process can be polled")
            .is_some()
    }

    /// Like [`finish`](Self::finish), but leaves stdin open and stdout unread until the process has
    /// exited, so that neither can be what ends it.
    #[track_caller]
    pub(crate) fn wait_for_exit(mut self) -> ProcessOutput {
        wait_until("the process exits", || self.has_exited());
        self.finish()
    }

    pub(crate) fn close_stdin(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Closes stdin, waits for the process to exit, and returns its unread output.
    pub(crate) fn finish(mut self) -> ProcessOutput {
        self.close_stdin();
        let (mut stdout, mut stderr) = (Vec::new(), String::new());
        if let Some(reader) = &mut self.stdout {
            reader.read_to_end(&mut stdout).expect("stdout is readable");
        }
        let status = self.child.wait().expect("zk exits");
        self.stderr
            .read_to_string(&mut stderr)
            .expect("stderr is UTF-8");
        let status = status.code().expect("zk is not killed by a signal");
        ProcessOutput {
            status,
            stdout,
            stderr,
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already have exited or been reaped.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn next_line(stream: &mut impl BufRead) -> String {
    let mut line = String::new();
    stream.read_line(&mut line).expect("the output is UTF-8");
    line.trim_end_matches('\n').to_owned()
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "expected {part:?} in: {text}");
}

#[track_caller]
pub(crate) fn assert_starts_with(text: &str, prefix: &str) {
    assert!(text.starts_with(prefix), "expected {prefix:?}… in: {text}");
}

#[track_caller]
pub(crate) fn assert_ends_with(text: &str, suffix: &str) {
    assert!(text.ends_with(suffix), "expected …{suffix:?} in: {text}");
}

/// Asserts that `line` reports the acquisition of `path`, and returns the fencing token.
pub(crate) fn expect_acquired(line: &str, path: &str) -> u64 {
    let token = line.strip_prefix(&format!("acquired {path} token="));
    let token = token.unwrap_or_else(|| panic!("expected an `acquired` line, got: {line}"));
    token.parse().expect("the token is a number")
}

/// Returns whether the process is alive. Zombies count as dead.
pub(crate) fn is_running(pid: &str) -> bool {
    testkit::sys::is_running(pid.trim().parse().expect("the pid is a number"))
}
