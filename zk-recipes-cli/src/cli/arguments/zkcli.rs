//! Translation of `zkCli.sh` syntax into native `zk` syntax.
//!
//! `zkCli.sh` spells long options with a single hyphen, and some of its legacy forms use positional
//! arguments instead of options.

use std::ffi::OsString;

/// Global `zkCli.sh` options, paired with their native equivalents.
const GLOBAL_FLAG_ALIASES: [(&str, &str); 3] = [
    ("-server", "--servers"),
    (CLIENT_CONFIG_FLAG, "--client-configuration"),
    ("-r", "--read-only"),
];
const CLIENT_CONFIG_FLAG: &str = "-client-configuration";
/// The `zkCli.sh` option that sets the session timeout. Its value is a plain number of
/// milliseconds.
const TIMEOUT_FLAG: &str = "-timeout";
/// A `zkCli.sh` option that is accepted but ignored, because `zk` always waits for a connection.
const WAIT_FOR_CONNECTION_FLAG: &str = "-waitforconnection";
/// The single-hyphen options of `reconfig` in `zkCli.sh`. The native options have the same names
/// but start with two hyphens.
const RECONFIG_FLAGS: [&str; 4] = ["-add", "-remove", "-members", "-file"];

/// Trailing arguments that request a watch in the legacy syntax, as in `get /a true`.
///
/// `zkCli.sh` sets a watch for any extra argument, even one passed by mistake. `zk` accepts only
/// the values listed here.
const LEGACY_WATCH_ARGS: [&str; 3] = ["true", "watch", "1"];

/// Translates a full command line, excluding the program name, into native syntax.
pub(super) fn translate_command_line(args: Vec<OsString>) -> Vec<OsString> {
    let mut args = args.into_iter().peekable();
    let mut translated: Vec<OsString> = Vec::new();
    // Like `zkCli.sh`, start a shell if `-server` is given without a command.
    let mut has_zkcli_server_flag = false;
    while let Some(arg) = args.next_if(|arg| arg.as_encoded_bytes().starts_with(b"-")) {
        if let Some((_, native)) = GLOBAL_FLAG_ALIASES.iter().find(|(zkcli, _)| arg == *zkcli) {
            translated.push((*native).into());
            has_zkcli_server_flag |= arg == "-server";
            if arg == "-server" || arg == CLIENT_CONFIG_FLAG {
                translated.extend(args.next());
            }
        } else if arg == TIMEOUT_FLAG {
            translated.push("--session-timeout".into());
            translated.extend(args.next().map(|mut ms| {
                ms.push("ms");
                ms
            }));
        } else if arg != WAIT_FOR_CONNECTION_FLAG {
            let has_value = !arg.as_encoded_bytes().contains(&b'=')
                && GLOBAL_FLAGS_WITH_VALUE.iter().any(|name| arg == *name);
            translated.push(arg);
            translated.extend(has_value.then(|| args.next()).flatten());
        }
    }
    let command = translate_command(args.collect());
    if command.is_empty() && has_zkcli_server_flag {
        translated.push("shell".into());
    }
    translated.extend(command);
    translated
}

/// Native global options that take their value from the next argument.
const GLOBAL_FLAGS_WITH_VALUE: [&str; 8] = [
    "-s",
    "--servers",
    "-o",
    "--output",
    "--session-timeout",
    "--auth",
    "--client-configuration",
    "--jaas",
];

/// Translates a command and its arguments into native syntax.
pub(super) fn translate_command(mut args: Vec<OsString>) -> Vec<OsString> {
    let name = args
        .first()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    let has_options = args
        .iter()
        .any(|arg| arg.as_encoded_bytes().starts_with(b"-"));
    match (name, args.len()) {
        ("reconfig", _) => {
            for arg in &mut args {
                if RECONFIG_FLAGS.iter().any(|zkcli| arg == *zkcli) {
                    *arg = format!("-{}", arg.display()).into();
                }
            }
        }
        ("get" | "ls" | "stat", 3)
            if !has_options && LEGACY_WATCH_ARGS.iter().any(|zkcli| args[2] == *zkcli) =>
        {
            args.truncate(2);
            args.push("-w".into());
        }
        // The legacy form `delete PATH VERSION`.
        ("delete", 3) if !has_options && is_number(&args[2]) => args.insert(2, "-v".into()),
        _ => {}
    }
    args
}

fn is_number(arg: &OsString) -> bool {
    arg.as_encoded_bytes().iter().all(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_args(text: &str) -> Vec<OsString> {
        text.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn zkcli_syntax_is_translated() {
        for (zkcli, native) in [
            ("-server zk1:2181", "--servers zk1:2181 shell"),
            ("-server zk1:2181 ls /", "--servers zk1:2181 ls /"),
            (
                "-timeout 5000 -r get /a",
                "--session-timeout 5000ms --read-only get /a",
            ),
            (
                "-client-configuration tls.properties -server a:1 ls /",
                "--client-configuration tls.properties --servers a:1 ls /",
            ),
            ("-waitforconnection -server a:1 ls /", "--servers a:1 ls /"),
            (
                "reconfig -add 4=a:1:2;3 -remove 1,2",
                "reconfig --add 4=a:1:2;3 --remove 1,2",
            ),
            (
                "reconfig -s -v 100000003 -file zoo.cfg.dynamic",
                "reconfig -s -v 100000003 --file zoo.cfg.dynamic",
            ),
            ("get /a true", "get /a -w"),
            ("ls / watch", "ls / -w"),
            ("delete /a 3", "delete /a -v 3"),
        ] {
            assert_eq!(
                translate_command_line(split_args(zkcli)),
                split_args(native),
                "{zkcli}"
            );
        }
    }

    #[test]
    fn native_syntax_is_unchanged() {
        for text in [
            "-s zk1:2181 ls -s /",
            "-s get /a b",
            "--auth digest:a:b get -s /a",
            "get /a",
            "get /a /b",
            "delete /a /b",
            "ls -R /a",
            "create /a b world:anyone:r",
            "delete -v 3 /a",
            "lock /a -- ls /x -r",
            "-o json get /a",
        ] {
            assert_eq!(
                translate_command_line(split_args(text)),
                split_args(text),
                "{text}"
            );
        }
    }
}
