//! A cursor that parses the arguments of one Redis command.

use bytes::Bytes;
use gramme_object::{Key, limits, parse_integer};
use gramme_resp::{Pattern, Reply};

use crate::Caller;
use crate::error::{Outcome, arity, error, escape_truncated, not_an_integer, syntax, too_large};
use crate::plan::{Action, Fold, Plan, ScanOptions, Step};
use crate::unsupported::{known_unsupported, unsupported};

/// The remaining arguments of a Redis command, and the session that sent it.
pub struct Args<'a, S: ?Sized = dyn Caller> {
    pub session: &'a mut S,
    /// The command name in lowercase.
    pub name: &'static str,
    pub arguments: std::vec::IntoIter<Bytes>,
}

/// An option or subcommand name of a Redis command, both in lowercase and as the client sent it.
pub struct Word {
    pub lower: String,
    pub original: String,
}

impl<S: Caller + ?Sized> Args<'_, S> {
    /// Consumes the next argument.
    pub fn bytes(&mut self) -> Outcome<Bytes> {
        self.arguments.next().ok_or_else(syntax)
    }

    /// Consumes all remaining arguments.
    pub fn rest(&mut self) -> Vec<Bytes> {
        self.arguments.by_ref().collect()
    }

    /// Parses the next argument as an integer.
    pub fn integer(&mut self) -> Outcome<i64> {
        parse_integer(&self.bytes()?).ok_or_else(not_an_integer)
    }

    /// Consumes the next argument, if there is one, as the name of an option or subcommand.
    pub fn word(&mut self) -> Option<Word> {
        let original = escape_truncated(&self.arguments.next()?).to_string();
        Some(Word { lower: original.to_ascii_lowercase(), original })
    }

    /// Consumes the next argument if it is the option `name`. Returns `true` if it was.
    pub(crate) fn option(&mut self, name: &str) -> bool {
        let next = self.arguments.as_slice().first();
        next.is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes())) && self.arguments.next().is_some()
    }

    /// Parses a key name, and returns the plain or strict key that it refers to.
    pub fn key(&mut self) -> Outcome<Key> {
        let name = self.bytes()?;
        let is_empty = name.is_empty();
        let (bucket_type, bucket) = self.session.locate(&name)?;
        let key = Key::new(bucket_type, bucket, name);
        key.map_err(|_| match is_empty {
            true => unsupported(self.session, "empty-key", "a key must have at least 1 byte"),
            false => {
                let text = format!("a key must have 1 to {} bytes", limits::MAX_NAME_BYTES);
                too_large(self.session, text)
            }
        })
    }

    /// Parses `count` key names.
    pub(crate) fn keys(&mut self, count: usize) -> Outcome<Vec<Key>> {
        (0..count).map(|_| self.key()).collect()
    }

    /// Parses the next argument as a glob pattern.
    pub fn pattern(&mut self) -> Outcome<Pattern> {
        Pattern::new(self.bytes()?).map_err(error)
    }

    /// Checks that the number of the Redis command's remaining arguments is even.
    pub(crate) fn check_pairs(&self) -> Outcome<()> {
        if self.arguments.len().is_multiple_of(2) { Ok(()) } else { Err(arity(self.name)) }
    }

    /// Builds a Redis command's execution plan, with one step for each remaining key argument. `action`
    /// consumes the arguments that follow each key.
    pub(crate) fn each_key(&mut self, fold: Fold, action: fn(&mut Self) -> Outcome<Action>) -> Outcome<Plan> {
        let mut steps = Vec::with_capacity(self.arguments.len());
        while self.arguments.len() > 0 {
            steps.push(Step::new(self.key()?, action(self)?));
        }
        Ok(Plan { steps, fold })
    }

    /// Parses the cursor and options of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`.
    pub fn scan(&mut self) -> Outcome<(u64, ScanOptions)> {
        let cursor = parse_integer(&self.bytes()?).and_then(|cursor| u64::try_from(cursor).ok());
        let cursor = cursor.ok_or_else(|| error("invalid cursor"))?;
        let mut options =
            ScanOptions { pattern: Pattern::ANY, count: 10, type_filter: None, has_values: true };
        while let Some(word) = self.word() {
            match &*word.lower {
                "match" => options.pattern = self.pattern()?,
                "count" => {
                    options.count = usize::try_from(self.integer()?)
                        .ok()
                        .filter(|count| *count > 0)
                        .ok_or_else(syntax)?;
                }
                "type" if self.name == "scan" => options.type_filter = Some(self.bytes()?),
                "novalues" if self.name == "hscan" => options.has_values = false,
                _ => return Err(syntax()),
            }
        }
        Ok((cursor, options))
    }

    /// Returns the reply for an unhandled subcommand: an arity error if it is in `known`, help for `HELP`, or
    /// the error for an unsupported or unknown subcommand.
    pub fn bad_subcommand(&self, word: &Word, known: &[&str]) -> Reply {
        match known.contains(&&*word.lower) {
            true => arity(format_args!("{}|{}", self.name, word.lower)),
            false if word.lower == "help" => {
                Reply::VerbatimString(format!("Subcommands: {}", known.join(", ").to_uppercase()))
            }
            false => {
                let name = format!("{}|{}", self.name, word.lower);
                if let Some(reply) = known_unsupported(self.session, &name) {
                    return reply;
                }
                self.session.count_unsupported(&name, false);
                // Clients recognize this error by its text.
                error(format_args!(
                    "unknown subcommand '{}'. Try {} HELP.",
                    word.original,
                    self.name.to_uppercase()
                ))
            }
        }
    }
}
