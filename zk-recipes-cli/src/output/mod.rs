//! Command output, as text or as one JSON value per line.
//!
//! Commands build a [`View`] and do not depend on the output format. The views are defined in
//! [`view`], with one file per topic. Pipes and files get node data byte for byte, and a terminal
//! gets it [escaped](escape).

use std::fmt::Debug;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::ValueEnum;
use console::{Term, measure_text_width, truncate_str};
use serde_json::Value;

use crate::sys;

pub(crate) mod escape;
pub(crate) mod progress;
pub(crate) mod view;

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Plain text
    #[default]
    Text,
    /// One JSON value per line
    Json,
}

/// Timeout for writing a status line to stderr, in case its reader is slow.
const STDERR_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// A piece of command output that can be rendered in any format.
pub(crate) trait View: Debug {
    /// Renders the view as text. The result ends with a newline unless it is raw node data.
    fn text(&self) -> Vec<u8>;

    /// Renders the view as text for a terminal, in which the only escape sequences are our colors.
    fn terminal_text(&self, _use_color: bool) -> String {
        escape::data(&self.text())
    }

    /// Renders the view as JSON, which may include more detail than the text.
    fn json(&self) -> Value;
}

/// What a stream is connected to.
#[derive(Clone, Copy, Debug)]
enum Sink {
    /// A pipe or a file.
    Bytes,
    Terminal {
        use_color: bool,
    },
}

impl Sink {
    fn of(stream: &impl IsTerminal, use_color: impl FnOnce() -> bool) -> Self {
        if stream.is_terminal() {
            let use_color = use_color();
            Self::Terminal { use_color }
        } else {
            Self::Bytes
        }
    }
}

/// A printer that renders views in the selected format.
#[derive(Clone, Debug)]
pub(crate) struct Output {
    format: Format,
    stdout: Sink,
    /// The width of each line drawn by the last call to [`refresh`](Self::refresh).
    frame_line_widths: Option<Vec<usize>>,
    /// Whether status lines are suppressed.
    pub(crate) quiet: bool,
    /// Whether to end raw node data with a newline. This is set when more output will follow.
    pub(crate) ensure_newline: bool,
}

impl Output {
    pub(crate) fn new(format: Format, quiet: bool) -> Self {
        // See no-color.org.
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|set| !set.is_empty());
        Self {
            format,
            stdout: Sink::of(&io::stdout(), || !no_color && sys::enable_ansi()),
            frame_line_widths: None,
            quiet,
            ensure_newline: false,
        }
    }

    /// Applies the `--output` and `--quiet` options given on a line in `zk shell`.
    pub(crate) fn with_overrides(mut self, format: Option<Format>, quiet: bool) -> Self {
        self.format = format.unwrap_or(self.format);
        self.quiet |= quiet;
        self
    }

    /// Returns the arguments that give a `zk` subprocess the same output settings.
    pub(crate) fn to_args(&self) -> Vec<&'static str> {
        let format = match self.format {
            Format::Text => "text",
            Format::Json => "json",
        };
        let mut args = vec!["--output", format];
        args.extend(self.quiet.then_some("--quiet"));
        args
    }

    /// Returns whether the output can be redrawn in place. This requires the text format and a
    /// capable terminal.
    pub(crate) fn can_refresh_in_place(&self) -> bool {
        self.format == Format::Text && Term::stdout().is_term() && sys::enable_ansi()
    }

    /// Draws `view` over the previous frame. If the output cannot be redrawn, prints `view` as a
    /// separate block.
    pub(crate) fn refresh(&mut self, view: &dyn View) -> io::Result<()> {
        let rendered = self.render(view);
        if !self.can_refresh_in_place() {
            let end: &[u8] = if self.format == Format::Text {
                b"\n"
            } else {
                b""
            };
            let mut out = io::stdout().lock();
            out.write_all(&[&rendered, end].concat())?;
            return out.flush();
        }
        let screen = Term::buffered_stdout();
        let (rows, columns) = screen.size();
        let columns = usize::from(columns).max(1);
        if let Some(widths) = &self.frame_line_widths {
            // If the window has become narrower, long lines now wrap onto several rows.
            let rows = widths.iter().map(|width| width.div_ceil(columns).max(1));
            screen.move_cursor_up(rows.sum())?;
            screen.clear_to_end_of_screen()?;
        }
        // Truncate the frame to fit the screen, leaving one row for the cursor. Lines that scroll
        // off the screen could not be redrawn.
        let text = String::from_utf8_lossy(&rendered);
        let lines = text.lines().take(usize::from(rows).saturating_sub(1));
        let lines: Vec<_> = lines.map(|line| truncate_str(line, columns, "")).collect();
        self.frame_line_widths = Some(lines.iter().map(|line| measure_text_width(line)).collect());
        for line in lines {
            screen.write_line(&line)?;
        }
        screen.flush()
    }

    /// Leaves the last frame on the screen, so that later output appears below it.
    pub(crate) fn finish_refresh(&mut self) -> io::Result<()> {
        match self.frame_line_widths.take() {
            // Move past the `^C` that the terminal echoed.
            Some(_) => io::stdout().write_all(b"\n"),
            None => Ok(()),
        }
    }

    pub(crate) fn is_json(&self) -> bool {
        matches!(self.format, Format::Json)
    }

    /// Prints `view` to stdout and flushes it.
    pub(crate) fn print(&mut self, view: &dyn View) -> io::Result<()> {
        let mut rendered = self.render(view);
        let ends_with_newline = rendered.last().is_none_or(|last| *last == b'\n');
        let mut out = io::stdout().lock();
        if !ends_with_newline && (self.ensure_newline || out.is_terminal()) {
            // Raw data is otherwise unmodified, but the next prompt should start on a new line.
            rendered.push(b'\n');
        }
        out.write_all(&rendered)?;
        out.flush()
    }

    /// Prints `view` on a blocking thread, so a slow reader cannot stall the session or other
    /// tasks.
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. On drop, some of the output may have been written or may be written later.
    pub(crate) async fn print_async(&self, view: &dyn View) -> io::Result<()> {
        self.write_async(self.render(view)).await
    }

    /// Like [`print_async`](Self::print_async), but prints several views with a single write.
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. On drop, some of the output may have been written or may be written later.
    pub(crate) async fn print_all(&self, views: &[impl View]) -> io::Result<()> {
        let views = views.iter();
        let rendered = views.flat_map(|view| self.render(view));
        self.write_async(rendered.collect()).await
    }

    async fn write_async(&self, rendered: Vec<u8>) -> io::Result<()> {
        let write = move || {
            let mut out = io::stdout().lock();
            out.write_all(&rendered)?;
            out.flush()
        };
        tokio::task::spawn_blocking(write).await?
    }

    /// Prints a status line to stderr, unless `--quiet` is set.
    ///
    /// Errors are ignored and the write has a timeout, so a closed or stalled stderr does not
    /// affect the command.
    pub(crate) async fn print_status(&self, view: &dyn View) {
        if self.quiet {
            return;
        }
        let line = self.render_for(view, Sink::of(&io::stderr(), || false));
        let write = tokio::task::spawn_blocking(move || io::stderr().write_all(&line));
        drop(tokio::time::timeout(STDERR_WRITE_TIMEOUT, write).await);
    }

    /// Renders `view` to bytes without printing it. The shell uses this to display events above the
    /// prompt.
    pub(crate) fn render(&self, view: &dyn View) -> Vec<u8> {
        self.render_for(view, self.stdout)
    }

    fn render_for(&self, view: &dyn View, sink: Sink) -> Vec<u8> {
        match (self.format, sink) {
            (Format::Text, Sink::Bytes) => view.text(),
            (Format::Text, Sink::Terminal { use_color }) => view.terminal_text(use_color).into(),
            (Format::Json, _) => escape::json(&format!("{}\n", view.json())).into(),
        }
    }
}
