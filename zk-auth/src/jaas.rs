//! JAAS login configuration files, which Java programs name in `java.security.auth.login.config`.
//!
//! ```
//! use zk_auth::jaas::JaasFile;
//! use zk_auth::sasl::Login;
//!
//! let file = JaasFile::parse(
//!     r#"Client {
//!         org.apache.zookeeper.server.auth.DigestLoginModule required
//!         username="app" password="secret";
//!     };"#,
//! )?;
//! std::assert_matches!(file.login("Client")?, Login::DigestMd5 { user, .. } if user == "app");
//! # Ok::<(), zk_auth::jaas::JaasError>(())
//! ```

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::str::Chars;

use crate::sasl::{Kerberos, Login, Users};
use crate::{Secret, text_file};

const KERBEROS_MODULE: &str = "Krb5LoginModule";
/// ZooKeeper reads passwords from the options of any module, and Kafka's guides use their own.
const PASSWORD_MODULES: [&str; 2] = ["DigestLoginModule", "PlainLoginModule"];
const CONTROL_FLAGS: [&str; 4] = ["required", "requisite", "sufficient", "optional"];

/// Kerberos options that are either applied, or describe what the system library always does.
const KERBEROS_OPTIONS: [&str; 12] = [
    "principal",
    "useKeyTab",
    "keyTab",
    "useTicketCache",
    "ticketCache",
    "storeKey",
    "isInitiator",
    "doNotPrompt",
    "refreshKrb5Config",
    "serviceName",
    "client",
    "debug",
];

/// An unreadable or invalid JAAS file. The message never contains a password.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct JaasError(String);

/// A parsed JAAS file.
#[derive(Debug, Clone, Default)]
pub struct JaasFile {
    sections: BTreeMap<String, Vec<Module>>,
}

#[derive(Debug, Clone)]
struct Module {
    class: String,
    options: BTreeMap<String, Secret>,
}

impl JaasFile {
    /// Reads and parses a file, with blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or is malformed. The message does not include `path`.
    pub fn read(path: &Path) -> Result<Self, JaasError> {
        let text = text_file::read_lossy(path).map_err(|error| {
            JaasError(format!(
                "failed to read the JAAS file: {error}; check the path and its permissions"
            ))
        })?;
        Self::parse(&text)
    }

    /// Parses the contents of a file.
    ///
    /// # Errors
    ///
    /// Fails on a syntax error, and names its line.
    pub fn parse(text: &str) -> Result<Self, JaasError> {
        let mut parser = Parser {
            chars: text.chars().peekable(),
            line: 1,
        };
        let file = parser.file();
        file.map_err(|expected| JaasError(format!("line {}: expected {expected}", parser.line)))
    }

    /// Returns whether the file has a section with this name.
    #[must_use]
    pub fn has_section(&self, section: &str) -> bool {
        self.sections.contains_key(section)
    }

    /// Returns the credentials in a section for the connecting side, such as `Client`.
    ///
    /// # Errors
    ///
    /// Fails if the section is missing or incomplete, or uses an unknown login module.
    pub fn login(&self, section: &str) -> Result<Login, JaasError> {
        self.interpret(section, |modules| {
            if let Some(kerberos) = kerberos(modules)? {
                return Ok(Login::Kerberos(kerberos));
            }
            let option = |key| modules.iter().find_map(|module| module.options.get(key));
            match (option("username"), option("password")) {
                (Some(user), Some(password)) => Ok(Login::DigestMd5 {
                    user: text(user),
                    password: password.clone(),
                }),
                _ => Err("set both username and password".to_owned()),
            }
        })
    }

    /// Returns the users in a section for the accepting side, such as `Server`.
    ///
    /// # Errors
    ///
    /// Fails if the section is missing or incomplete, or uses an unknown login module.
    pub fn users(&self, section: &str) -> Result<Users, JaasError> {
        self.interpret(section, |modules| {
            if let Some(kerberos) = kerberos(modules)? {
                return Ok(Users::Kerberos(kerberos));
            }
            let options = modules.iter().flat_map(|module| &module.options);
            let users = options.filter_map(|(key, password)| {
                Some((key.strip_prefix("user_")?.to_owned(), password.clone()))
            });
            match users.collect::<BTreeMap<_, _>>() {
                users if users.is_empty() => Err("no users; add user_NAME=\"PASSWORD\"".to_owned()),
                users => Ok(Users::DigestMd5(users)),
            }
        })
    }

    fn interpret<T>(
        &self,
        section: &str,
        interpret: impl FnOnce(&[Module]) -> Result<T, String>,
    ) -> Result<T, JaasError> {
        let Some(modules) = self.sections.get(section) else {
            let found: Vec<_> = self.sections.keys().collect();
            return Err(JaasError(format!(
                "the JAAS file has no section {section:?}, only {found:?}"
            )));
        };
        let is_known = |module: &&Module| {
            module.name() == KERBEROS_MODULE || PASSWORD_MODULES.contains(&module.name())
        };
        let result = match modules.iter().find(|module| !is_known(module)) {
            Some(module) => Err(format!(
                "unsupported login module {:?}; use DigestLoginModule or Krb5LoginModule",
                module.class
            )),
            None => interpret(modules),
        };
        result.map_err(|reason| JaasError(format!("JAAS section {section:?}: {reason}")))
    }
}

impl Module {
    fn name(&self) -> &str {
        self.class.rsplit('.').next().unwrap_or_default()
    }
}

fn text(value: &Secret) -> String {
    String::from_utf8_lossy(value.expose()).into_owned()
}

/// Returns the Kerberos settings of a section, if it has any.
fn kerberos(modules: &[Module]) -> Result<Option<Kerberos>, String> {
    let mut modules = modules.iter();
    let Some(module) = modules.find(|module| module.name() == KERBEROS_MODULE) else {
        return Ok(None);
    };
    for option in module.options.keys() {
        if !KERBEROS_OPTIONS.contains(&option.as_str()) {
            tracing::warn!(?option, "ignoring an unsupported Krb5LoginModule option");
        }
    }
    let option = |key: &str| module.options.get(key).map(text);
    let is_set = |key| option(key).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let mut kerberos = Kerberos {
        principal: option("principal").filter(|principal| principal != "*"),
        ..Kerberos::default()
    };
    if is_set("useKeyTab") {
        let keytab = option("keyTab").ok_or("useKeyTab=true needs keyTab=\"FILE\"")?;
        kerberos.keytab = Some(PathBuf::from(keytab.trim_prefix("file:")));
    } else if is_set("useTicketCache") {
        kerberos.ticket_cache = option("ticketCache");
    } else {
        return Err("set useKeyTab=true or useTicketCache=true".to_owned());
    }
    Ok(Some(kerberos))
}

#[derive(PartialEq)]
enum Token {
    Text(String),
    Symbol(char),
    End,
}

/// Errors describe what was expected and never quote the input, which may be a password.
struct Parser<'a> {
    chars: Peekable<Chars<'a>>,
    line: usize,
}

impl Parser<'_> {
    fn file(&mut self) -> Result<JaasFile, &'static str> {
        let mut file = JaasFile::default();
        loop {
            let name = match self.token()? {
                Token::End => return Ok(file),
                Token::Text(name) if !file.has_section(&name) => name,
                _ => return Err("the name of a new section"),
            };
            self.symbol('{', "`{` after the section name")?;
            let mut modules = Vec::new();
            loop {
                match self.token()? {
                    Token::Symbol('}') => break,
                    Token::Text(class) => modules.push(self.module(class)?),
                    _ => return Err("a login module or `}`"),
                }
            }
            self.symbol(';', "`;` after `}`")?;
            file.sections.insert(name, modules);
        }
    }

    fn module(&mut self, class: String) -> Result<Module, &'static str> {
        let is_flag = |flag: &str| CONTROL_FLAGS.contains(&&*flag.to_lowercase());
        if !matches!(self.token()?, Token::Text(flag) if is_flag(&flag)) {
            return Err("`required` after the login module");
        }
        let mut options = BTreeMap::new();
        loop {
            let key = match self.token()? {
                Token::Symbol(';') => return Ok(Module { class, options }),
                Token::Text(key) => key,
                _ => return Err("an option, or `;` after the last option"),
            };
            self.symbol('=', "`=` after the option name; quote values with \"")?;
            let Token::Text(value) = self.token()? else {
                return Err("the option's value");
            };
            options.insert(key, expand_properties(value)?.into());
        }
    }

    fn symbol(&mut self, symbol: char, expected: &'static str) -> Result<(), &'static str> {
        (self.token()? == Token::Symbol(symbol))
            .then_some(())
            .ok_or(expected)
    }

    fn next(&mut self) -> Option<char> {
        let next = self.chars.next();
        self.line += usize::from(next == Some('\n'));
        next
    }

    fn token(&mut self) -> Result<Token, &'static str> {
        let is_word = |char: &char| char.is_alphanumeric() || "$_-.*".contains(*char);
        while let Some(first) = self.next() {
            match first {
                '/' if self.chars.next_if_eq(&'*').is_some() => {
                    while self.next().ok_or("`*/` at the end of the comment")? != '*'
                        || self.chars.next_if_eq(&'/').is_none()
                    {}
                }
                // As in Java, a single slash also starts a comment.
                '/' => while self.chars.next_if(|char| *char != '\n').is_some() {},
                '"' | '\'' => return self.quoted(first).map(Token::Text),
                _ if first.is_whitespace() => {}
                _ if is_word(&first) => {
                    let rest = std::iter::from_fn(|| self.chars.next_if(is_word));
                    return Ok(Token::Text([first].into_iter().chain(rest).collect()));
                }
                _ => return Ok(Token::Symbol(first)),
            }
        }
        Ok(Token::End)
    }

    /// Reads a string with the escapes of Java's `StreamTokenizer`.
    fn quoted(&mut self, quote: char) -> Result<String, &'static str> {
        let mut text = String::new();
        loop {
            let mut next = || (self.chars.next_if(|char| *char != '\n')).ok_or("a closing quote");
            text.push(match next()? {
                char if char == quote => return Ok(text),
                '\\' => match next()? {
                    'a' => '\x07',
                    'b' => '\x08',
                    'f' => '\x0c',
                    'n' => '\n',
                    'r' => '\r',
                    't' => '\t',
                    'v' => '\x0b',
                    first @ '0'..='7' => self.octal(first),
                    other => other,
                },
                other => other,
            });
        }
    }

    fn octal(&mut self, first: char) -> char {
        let mut value = first as u8 - b'0';
        for _ in 0..if first <= '3' { 2 } else { 1 } {
            if let Some(digit) = self.chars.next_if(|char| char.is_digit(8)) {
                value = value * 8 + (digit as u8 - b'0');
            }
        }
        value.into()
    }
}

/// Expands the Java system properties that have a meaning outside a JVM.
fn expand_properties(value: String) -> Result<String, &'static str> {
    let mut value = value.replace("${/}", std::path::MAIN_SEPARATOR_STR);
    if let Some(home) = std::env::home_dir() {
        value = value.replace("${user.home}", &home.to_string_lossy());
    }
    match value.split_once("${") {
        Some((_, rest)) if rest.contains('}') => Err("a literal value instead of a ${property}"),
        _ => Ok(value),
    }
}
