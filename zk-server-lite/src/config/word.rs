//! The names of the four-letter-word commands.

/// Defines [`Word`] and its string conversions from a single list.
macro_rules! words {
    ($($variant:ident $name:literal),+ $(,)?) => {
        /// A four-letter word.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Word { $($variant),+ }

        impl Word {
            /// Parses the first four bytes received on a connection as a four-letter word.
            pub(crate) fn parse(bytes: &[u8; 4]) -> Option<Self> {
                match std::str::from_utf8(bytes) {
                    $(Ok($name) => Some(Self::$variant),)+
                    _ => None,
                }
            }

            pub(crate) fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),+ }
            }
        }
    };
}

words! {
    Ruok "ruok", Isro "isro", Srvr "srvr", Stat "stat", Cons "cons", Crst "crst",
    Srst "srst", Conf "conf", Envi "envi", Dirs "dirs", Dump "dump", Wchs "wchs",
    Wchc "wchc", Wchp "wchp", Gtmk "gtmk", Stmk "stmk", Hash "hash", Mntr "mntr",
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_accepts_only_exact_lowercase_words() {
        assert_eq!(Word::parse(b"ruok"), Some(Word::Ruok));
        assert_eq!(Word::parse(b"RUOK"), None);
        assert_eq!(Word::parse(&[0, 0, 0, 45]), None);
        assert_eq!(Word::parse(b"mntr").map(Word::name), Some("mntr"));
    }
}
