//! How answers look: as text for people and scripts, or as JSON, one value a line.
//!
//! All forms are here, in a file for each subject. Commands make an [`View`] and do not know which form it takes. Data is written as it
//! is, byte for byte.

use std::fmt::Debug;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::ValueEnum;
use console::{Term, measure_text_width, truncate_str};
use serde_json::Value;

pub(crate) mod view;

/// The form that the user chooses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For people and scripts.
    #[default]
    Text,
    /// One JSON value a line.
    Json,
}

/// How long a reader of standard error may let others wait.
const STDERR_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a command tells.
pub(crate) trait View: Debug {
    /// For people and scripts, with a line end unless it is data.
    fn text(&self) -> Vec<u8>;

    /// The text, with colours where they help.
    fn colored(&self) -> Vec<u8> {
        self.text()
    }

    /// The same, and more where programs may need it.
    fn json(&self) -> Value;
}

/// Prints answers in the chosen form.
#[derive(Clone, Debug)]
pub(crate) struct Output {
    format: Format,
    /// Whoever reads standard output sees colours, and wants them.
    use_color: bool,
    /// How wide the lines are that the last [`refresh`](Self::refresh) has left on the screen.
    frame_line_widths: Option<Vec<usize>>,
    /// Nothing is told about how things stand.
    pub(crate) quiet: bool,
    /// More answers follow, so that each ends with a line end, whatever a node's data are.
    pub(crate) ensure_newline: bool,
}

impl Output {
    pub(crate) fn new(format: Format, quiet: bool) -> Self {
        // See no-color.org.
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|set| !set.is_empty());
        Self {
            format,
            use_color: io::stdout().is_terminal() && !no_color && !console::is_dumb(),
            frame_line_widths: None,
            quiet,
            ensure_newline: false,
        }
    }

    /// With another form, or without what tells how things stand.
    pub(crate) fn with_overrides(mut self, format: Option<Format>, quiet: bool) -> Self {
        self.format = format.unwrap_or(self.format);
        self.quiet |= quiet;
        self
    }

    /// The options that make another `zk` print as this one does.
    pub(crate) fn to_args(&self) -> Vec<&'static str> {
        let format = match self.format {
            Format::Text => "text",
            Format::Json => "json",
        };
        let mut args = vec!["--output", format];
        args.extend(self.quiet.then_some("--quiet"));
        args
    }

    /// Whether somebody looks at a screen on which an answer can take the place of another one.
    pub(crate) fn can_refresh_in_place(&self) -> bool {
        self.format == Format::Text && Term::stdout().is_term() && !console::is_dumb()
    }

    /// Prints how things stand now: in place of how they stood before, or where that cannot be as a block of its own.
    pub(crate) fn refresh(&mut self, view: &dyn View) -> io::Result<()> {
        let rendered = self.render_with_color(view, self.use_color);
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
            // In a window that has become narrower, long lines take several rows.
            let rows = widths.iter().map(|width| width.div_ceil(columns).max(1));
            screen.move_cursor_up(rows.sum())?;
            screen.clear_to_end_of_screen()?;
        }
        // The cursor needs a line of its own. What does not fit is cut off: it could not be reached again.
        let text = String::from_utf8_lossy(&rendered);
        let lines = text.lines().take(usize::from(rows).saturating_sub(1));
        let lines: Vec<_> = lines.map(|line| truncate_str(line, columns, "")).collect();
        self.frame_line_widths = Some(lines.iter().map(|line| measure_text_width(line)).collect());
        for line in lines {
            screen.write_line(&line)?;
        }
        screen.flush()
    }

    /// Leaves what was refreshed on the screen, with whatever comes next below it.
    pub(crate) fn finish_refresh(&mut self) -> io::Result<()> {
        match self.frame_line_widths.take() {
            // Terminals show the keys that ended it.
            Some(_) => io::stdout().write_all(b"\n"),
            None => Ok(()),
        }
    }

    /// Everything is with the reader when this returns.
    pub(crate) fn print(&mut self, view: &dyn View) -> io::Result<()> {
        let mut rendered = self.render_with_color(view, self.use_color);
        let ends_with_newline = rendered.last().is_none_or(|last| *last == b'\n');
        let mut out = io::stdout().lock();
        if !ends_with_newline && (self.ensure_newline || out.is_terminal()) {
            // Data is given on as it is, but the next prompt belongs on a line of its own.
            rendered.push(b'\n');
        }
        out.write_all(&rendered)?;
        out.flush()
    }

    /// The same, while the session and other tasks go on: a reader may take his time.
    ///
    /// # Cancellation
    /// Some of it may be written, then or later.
    pub(crate) async fn print_async(&self, view: &dyn View) -> io::Result<()> {
        self.write_async(self.render_with_color(view, self.use_color))
            .await
    }

    /// The same for several answers, with one write.
    ///
    /// # Cancellation
    /// Some of it may be written, then or later.
    pub(crate) async fn print_all(&self, views: &[impl View]) -> io::Result<()> {
        let views = views.iter();
        let rendered = views.flat_map(|view| self.render_with_color(view, self.use_color));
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

    /// Tells people on standard error how things stand. What is done does not depend on it: nobody may be there to read it, or
    /// somebody may have stopped reading.
    pub(crate) async fn print_status(&self, view: &dyn View) {
        if self.quiet {
            return;
        }
        let line = self.render_with_color(view, false);
        let write = tokio::task::spawn_blocking(move || io::stderr().write_all(&line));
        drop(tokio::time::timeout(STDERR_WRITE_TIMEOUT, write).await);
    }

    /// What stands above the line that somebody types.
    pub(crate) fn render(&self, view: &dyn View) -> Vec<u8> {
        self.render_with_color(view, self.use_color)
    }

    fn render_with_color(&self, view: &dyn View, use_color: bool) -> Vec<u8> {
        match self.format {
            Format::Text if use_color => view.colored(),
            Format::Text => view.text(),
            Format::Json => {
                let mut line = view.json().to_string().into_bytes();
                line.push(b'\n');
                line
            }
        }
    }
}
