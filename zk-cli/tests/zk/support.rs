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
        Self::with(Options::default())
    }

    /// With these settings of the server.
    pub(crate) fn with(options: Options) -> Self {
        unignore_signals();
        let target = Target::start(options).expect("a server");
        let addr = target.addr();
        Self { target, addr }
    }

    /// Runs `zk` with these words, without input.
    pub(crate) fn zk<S: AsRef<OsStr>>(&self, words: &[S]) -> Ran {
        self.zk_with(b"", words)
    }

    /// The same with standard input.
    pub(crate) fn zk_with<S: AsRef<OsStr>>(&self, input: &[u8], words: &[S]) -> Ran {
        let mut process = self.command(words).spawn().expect("zk starts");
        let mut stdin = process.stdin.take().expect("it is a pipe");
        // One that does not read its input is no failure of the test.
        drop(stdin.write_all(input));
        drop(stdin);
        Ran::of(process.wait_with_output().expect("zk ends"))
    }

    /// Runs `zk` where the environment names no server: the words have to.
    pub(crate) fn zk_alone(&self, words: &[&str]) -> Ran {
        let mut command = self.command(words);
        Ran::of(
            command
                .env_remove("ZK_SERVERS")
                .output()
                .expect("zk starts"),
        )
    }

    /// Starts `zk` with these words.
    pub(crate) fn running<S: AsRef<OsStr>>(&self, words: &[S]) -> Running {
        Running::start(self.command(words))
    }

    /// The text that `zk` prints, which must do what it is asked.
    #[track_caller]
    pub(crate) fn text<S: AsRef<OsStr>>(&self, words: &[S]) -> String {
        let ran = self.zk(words);
        assert_eq!((ran.status, ran.err.as_str()), (0, ""), "{}", ran.out());
        ran.out()
    }

    fn command<S: AsRef<OsStr>>(&self, words: &[S]) -> Command {
        zk(self.addr, words)
    }
}

/// `zk`, connected to a server or to what stands before it.
pub(crate) fn zk<S: AsRef<OsStr>>(server: SocketAddr, words: &[S]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_zk"));
    command
        .env("ZK_SERVERS", server.to_string())
        .env_remove("ZK_AUTH")
        .env_remove("ZK_CLIENT_CONFIGURATION")
        .args(words)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// What came of a process.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) status: i32,
    pub(crate) bytes: Vec<u8>,
    pub(crate) err: String,
}

impl Ran {
    fn of(output: Output) -> Self {
        Self {
            status: output.status.code().expect("zk ends by itself"),
            bytes: output.stdout,
            err: String::from_utf8(output.stderr).expect("errors are text"),
        }
    }

    pub(crate) fn out(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }
}

/// A process that is still at work. Dropping it ends it.
pub(crate) struct Running {
    pub(crate) process: Child,
    /// `None` once nobody reads it any more.
    out: Option<BufReader<ChildStdout>>,
    err: BufReader<ChildStderr>,
}

impl Running {
    pub(crate) fn start(mut command: Command) -> Self {
        let mut process = command.spawn().expect("zk starts");
        let out = process.stdout.take().expect("it is a pipe");
        let err = process.stderr.take().expect("it is a pipe");
        Self {
            process,
            out: Some(BufReader::new(out)),
            err: BufReader::new(err),
        }
    }

    /// The next line of standard output, without its end; nothing at the end.
    pub(crate) fn line(&mut self) -> String {
        next(self.out.as_mut().expect("it is read"))
    }

    /// The next line of standard error.
    pub(crate) fn error_line(&mut self) -> String {
        next(&mut self.err)
    }

    pub(crate) fn signal(&self, name: &str) {
        let signal = format!("SIG{name}").parse().expect("a signal name");
        send_signal(self.process.id(), signal);
    }

    pub(crate) fn write(&mut self, input: &[u8]) {
        let stdin = self.process.stdin.as_mut().expect("it is open");
        stdin.write_all(input).expect("it reads");
    }

    /// Waits until it has begun to print. What it has printed is read later.
    pub(crate) fn until_it_prints(&mut self) {
        let out = self.out.as_mut().expect("it is read");
        assert!(!out.fill_buf().expect("output").is_empty(), "it has ended");
    }

    /// Reads nothing more of standard output.
    pub(crate) fn close_output(&mut self) {
        self.out = None;
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.process
            .try_wait()
            .expect("it can be waited for")
            .is_some()
    }

    /// Ends standard input.
    pub(crate) fn end_input(&mut self) {
        drop(self.process.stdin.take());
    }

    /// Ends standard input, and waits for the end; with what was not read yet.
    pub(crate) fn ended(mut self) -> Ran {
        self.end_input();
        let (mut bytes, mut err) = (Vec::new(), String::new());
        if let Some(out) = &mut self.out {
            out.read_to_end(&mut bytes).expect("output");
        }
        let status = self.process.wait().expect("zk ends");
        self.err.read_to_string(&mut err).expect("errors are text");
        let status = status.code().expect("zk ends by itself");
        Ran { status, bytes, err }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended, or be waited for already.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

fn next(stream: &mut impl BufRead) -> String {
    let mut line = String::new();
    stream.read_line(&mut line).expect("lines of text");
    line.trim_end_matches('\n').to_owned()
}

/// Waits for the line that says so, and returns the token.
pub(crate) fn acquired(line: &str, path: &str) -> u64 {
    let token = line.strip_prefix(&format!("acquired {path} token="));
    let token = token.unwrap_or_else(|| panic!("not granted: {line}"));
    token.parse().expect("a number")
}

/// Whether a process does something still: one that has ended, and that nobody has waited for, does not.
pub(crate) fn is_running(id: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{id}/stat"))
        .is_ok_and(|stat| !stat.contains(") Z ") && !stat.contains(") X "))
}
