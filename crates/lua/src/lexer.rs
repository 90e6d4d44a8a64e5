//! Splits Lua 5.1 source code into tokens.

use crate::number;

const KEYWORDS: [&str; 21] = [
    "and", "break", "do", "else", "elseif", "end", "false", "for", "function", "if", "in", "local", "nil",
    "not", "or", "repeat", "return", "then", "true", "until", "while",
];

/// The symbols that are longer than one byte, longest first.
const OPERATORS: [&str; 6] = ["...", "..", "==", "~=", "<=", ">="];

const END: &[u8] = b"<eof>";

/// A syntax error in Lua 5.1's wording, starting with the line number.
pub(crate) type SyntaxError = String;

pub(crate) enum Kind {
    Name,
    Number(f64),
    /// A string literal, with its escape sequences resolved.
    String(Vec<u8>),
    /// A keyword, an operator, or any other byte.
    Symbol,
    End,
}

pub(crate) struct Token<'a> {
    pub(crate) kind: Kind,
    pub(crate) text: &'a [u8],
    /// The line on which the token ends.
    pub(crate) line: usize,
}

impl Token<'_> {
    pub(crate) fn is(&self, symbol: &str) -> bool {
        matches!(self.kind, Kind::Symbol) && self.text == symbol.as_bytes()
    }

    pub(crate) fn error(&self, problem: &str) -> SyntaxError {
        error(self.line, problem, self.text)
    }
}

fn error(line: usize, problem: &str, near: &[u8]) -> SyntaxError {
    format!("{line}: {problem} near '{:.80}'", String::from_utf8_lossy(near))
}

#[derive(Clone)]
pub(crate) struct Lexer<'a> {
    source: &'a [u8],
    position: usize,
    line: usize,
}

impl<'a> Lexer<'a> {
    pub(crate) fn new(source: &'a [u8]) -> Self {
        Self { source, position: 0, line: 1 }
    }

    pub(crate) fn next_token(&mut self) -> Result<Token<'a>, SyntaxError> {
        self.skip_spaces_and_comments()?;
        let start = self.position;
        let kind = match self.rest() {
            [] => return Ok(Token { kind: Kind::End, text: END, line: self.line }),
            [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => Kind::Number(self.number()?),
            [quote @ (b'"' | b'\''), ..] => Kind::String(self.quoted_string(*quote)?),
            [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => {
                self.skip_while(is_name_byte);
                let name = &self.source[start..self.position];
                if KEYWORDS.iter().any(|word| word.as_bytes() == name) { Kind::Symbol } else { Kind::Name }
            }
            rest => {
                if let Some(string) = self.long_brackets("unfinished long string")? {
                    Kind::String(string)
                } else {
                    let operator = OPERATORS.iter().find(|operator| rest.starts_with(operator.as_bytes()));
                    self.position += operator.map_or(1, |operator| operator.len());
                    Kind::Symbol
                }
            }
        };
        Ok(Token { kind, text: &self.source[start..self.position], line: self.line })
    }

    fn rest(&self) -> &'a [u8] {
        &self.source[self.position..]
    }

    fn skip_while(&mut self, is_skipped: impl Fn(u8) -> bool) {
        self.position += self.rest().iter().take_while(|&&byte| is_skipped(byte)).count();
    }

    /// Skips one line break, and returns whether there was one.
    fn skip_line_break(&mut self) -> bool {
        self.position += match self.rest() {
            [b'\r', b'\n', ..] | [b'\n', b'\r', ..] => 2,
            [b'\r' | b'\n', ..] => 1,
            _ => return false,
        };
        self.line += 1;
        true
    }

    fn skip_spaces_and_comments(&mut self) -> Result<(), SyntaxError> {
        loop {
            self.skip_while(|byte| matches!(byte, b' ' | b'\t' | 0x0b | 0x0c));
            if self.rest().starts_with(b"--") {
                self.position += 2;
                if self.long_brackets("unfinished long comment")?.is_none() {
                    self.skip_while(|byte| !matches!(byte, b'\r' | b'\n'));
                }
            } else if !self.skip_line_break() {
                return Ok(());
            }
        }
    }

    fn number(&mut self) -> Result<f64, SyntaxError> {
        let start = self.position;
        self.skip_while(|byte| byte.is_ascii_digit() || byte == b'.');
        if matches!(self.rest(), [b'e' | b'E', b'+' | b'-', ..]) {
            self.position += 2;
        }
        self.skip_while(is_name_byte);
        let text = &self.source[start..self.position];
        match number::parse_prefix(text) {
            Some((number, length)) if length == text.len() => Ok(number),
            _ => Err(error(self.line, "malformed number", text)),
        }
    }

    fn quoted_string(&mut self, quote: u8) -> Result<Vec<u8>, SyntaxError> {
        let start = self.position;
        let mut string = Vec::new();
        self.position += 1;
        loop {
            let so_far = &self.source[start..self.position];
            match self.rest() {
                [] | [b'\\'] => return Err(error(self.line, "unfinished string", END)),
                [b'\r' | b'\n', ..] => return Err(error(self.line, "unfinished string", so_far)),
                [b'\\', escaped, ..] => {
                    self.position += 1;
                    let byte = self.escape_sequence(*escaped);
                    string.push(byte.ok_or_else(|| error(self.line, "escape sequence too large", so_far))?);
                }
                [byte, ..] => {
                    self.position += 1;
                    if *byte == quote {
                        return Ok(string);
                    }
                    string.push(*byte);
                }
            }
        }
    }

    /// Reads what follows a backslash, starting with `first`. Returns `None` for a decimal code above 255.
    fn escape_sequence(&mut self, first: u8) -> Option<u8> {
        if self.skip_line_break() {
            return Some(b'\n');
        }
        if first.is_ascii_digit() {
            let mut code = 0_u32;
            for digit in self.rest().iter().take(3).take_while(|byte| byte.is_ascii_digit()) {
                code = code * 10 + u32::from(*digit - b'0');
                self.position += 1;
            }
            return u8::try_from(code).ok();
        }
        self.position += 1;
        Some(match first {
            b'a' => 0x07,
            b'b' => 0x08,
            b'f' => 0x0c,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'v' => 0x0b,
            // This includes `x`, `z` and `u`, which have a meaning in later versions of Lua.
            other => other,
        })
    }

    /// Reads text in long brackets, such as `[==[text]==]`. Returns `None` if no long bracket opens here.
    fn long_brackets(&mut self, unfinished: &str) -> Result<Option<Vec<u8>>, SyntaxError> {
        let Some(level) = self.bracket_level(b'[') else { return Ok(None) };
        self.position += level + 2;
        self.skip_line_break();
        let mut string = Vec::new();
        while self.bracket_level(b']') != Some(level) {
            if self.skip_line_break() {
                string.push(b'\n');
            } else {
                string.push(*self.rest().first().ok_or_else(|| error(self.line, unfinished, END))?);
                self.position += 1;
            }
        }
        self.position += level + 2;
        Ok(Some(string))
    }

    /// Returns the number of equals signs in the long bracket at the current position, if there is one.
    fn bracket_level(&self, bracket: u8) -> Option<usize> {
        let rest = self.rest().strip_prefix(&[bracket])?;
        let level = rest.iter().take_while(|&&byte| byte == b'=').count();
        (rest.get(level) == Some(&bracket)).then_some(level)
    }
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}
