//! A server, and `zk` processes on it.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::process::{Child, ChildStderr, ChildStdout, Command, Output, Stdio};

use testkit::options::Options;
use testkit::process::{send_signal, unignore_signals};
use tests::target::Target;

/// A server of its own for each test.
pub(crate) struct Fixture {
    pub(crate) target: Target,
    /// Where all clients of the test connect. At one member of an ensemble each reads what the others have written.
    pub(crate) addr: SocketAddr,
}

impl Fixture {
    pub(crate) fn start() -> Self {
        Self::with_options(Options::default())
    }

    /// With these settings of the server.
    pub(crate) fn with_options(options: Options) -> Self {
        unignore_signals();
        let target = Target::start(options).expect("a server");
        let addr = target.addr();
        Self { target, addr }
    }

    /// Runs `zk` with these words, without input.
    pub(crate) fn zk<S: AsRef<OsStr>>(&self, args: &[S]) -> ProcessOutput {
        self.zk_with_input(b"", args)
    }

    /// The same with standard input.
    pub(crate) fn zk_with_input<S: AsRef<OsStr>>(&self, input: &[u8], args: &[S]) -> ProcessOutput {
        let mut child = self.command(args).spawn().expect("zk starts");
        let mut stdin = child.stdin.take().expect("it is a pipe");
        // One that does not read its input is no failure of the test.
        drop(stdin.write_all(input));
        drop(stdin);
        ProcessOutput::from_output(child.wait_with_output().expect("zk ends"))
    }

    /// Runs `zk` where the environment names no server: the words have to.
    pub(crate) fn zk_without_env(&self, args: &[&str]) -> ProcessOutput {
        let mut command = self.command(args);
        ProcessOutput::from_output(
            command
                .env_remove("ZK_SERVERS")
                .output()
                .expect("zk starts"),
        )
    }

    /// Starts `zk` with these words.
    pub(crate) fn spawn_zk<S: AsRef<OsStr>>(&self, args: &[S]) -> Process {
        Process::spawn(self.command(args))
    }

    /// The text that `zk` prints, which must do what it is asked.
    #[track_caller]
    pub(crate) fn zk_ok<S: AsRef<OsStr>>(&self, args: &[S]) -> String {
        let output = self.zk(args);
        assert_eq!(
            (output.status, output.stderr.as_str()),
            (0, ""),
            "{}",
            output.stdout_text()
        );
        output.stdout_text()
    }

    fn command<S: AsRef<OsStr>>(&self, args: &[S]) -> Command {
        zk(self.addr, args)
    }
}

/// `zk`, connected to a server or to what stands before it.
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

/// What came of a process.
#[derive(Debug)]
pub(crate) struct ProcessOutput {
    pub(crate) status: i32,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl ProcessOutput {
    fn from_output(output: Output) -> Self {
        Self {
            status: output.status.code().expect("zk ends by itself"),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).expect("errors are text"),
        }
    }

    pub(crate) fn stdout_text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }
}

/// A process that is still at work. Dropping it ends it.
pub(crate) struct Process {
    pub(crate) child: Child,
    /// `None` once nobody reads it any more.
    stdout: Option<BufReader<ChildStdout>>,
    stderr: BufReader<ChildStderr>,
}

impl Process {
    pub(crate) fn spawn(mut command: Command) -> Self {
        let mut child = command.spawn().expect("zk starts");
        let stdout = child.stdout.take().expect("it is a pipe");
        let stderr = child.stderr.take().expect("it is a pipe");
        Self {
            child,
            stdout: Some(BufReader::new(stdout)),
            stderr: BufReader::new(stderr),
        }
    }

    /// The next line of standard output, without its end; nothing at the end.
    pub(crate) fn read_line(&mut self) -> String {
        next_line(self.stdout.as_mut().expect("it is read"))
    }

    /// The next line of standard error.
    pub(crate) fn read_stderr_line(&mut self) -> String {
        next_line(&mut self.stderr)
    }

    pub(crate) fn signal(&self, name: &str) {
        let signal = format!("SIG{name}").parse().expect("a signal name");
        send_signal(self.child.id(), signal);
    }

    pub(crate) fn write_stdin(&mut self, input: &[u8]) {
        let stdin = self.child.stdin.as_mut().expect("it is open");
        stdin.write_all(input).expect("it reads");
    }

    /// Waits until it has begun to print. What it has printed is read later.
    pub(crate) fn wait_for_output(&mut self) {
        let stdout = self.stdout.as_mut().expect("it is read");
        assert!(
            !stdout.fill_buf().expect("output").is_empty(),
            "it has ended"
        );
    }

    /// Reads nothing more of standard output.
    pub(crate) fn close_stdout(&mut self) {
        self.stdout = None;
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.child
            .try_wait()
            .expect("it can be waited for")
            .is_some()
    }

    /// Ends standard input.
    pub(crate) fn close_stdin(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Ends standard input, and waits for the end; with what was not read yet.
    pub(crate) fn finish(mut self) -> ProcessOutput {
        self.close_stdin();
        let (mut stdout, mut stderr) = (Vec::new(), String::new());
        if let Some(reader) = &mut self.stdout {
            reader.read_to_end(&mut stdout).expect("output");
        }
        let status = self.child.wait().expect("zk ends");
        self.stderr
            .read_to_string(&mut stderr)
            .expect("errors are text");
        let status = status.code().expect("zk ends by itself");
        ProcessOutput {
            status,
            stdout,
            stderr,
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended, or be waited for already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn next_line(stream: &mut impl BufRead) -> String {
    let mut line = String::new();
    stream.read_line(&mut line).expect("lines of text");
    line.trim_end_matches('\n').to_owned()
}

/// Waits for the line that says so, and returns the token.
pub(crate) fn expect_acquired(line: &str, path: &str) -> u64 {
    let token = line.strip_prefix(&format!("acquired {path} token="));
    let token = token.unwrap_or_else(|| panic!("not granted: {line}"));
    token.parse().expect("a number")
}

/// Whether a process does something still: one that has ended, and that nobody has waited for, does not.
pub(crate) fn is_running(pid: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .is_ok_and(|stat| !stat.contains(") Z ") && !stat.contains(") X "))
}
