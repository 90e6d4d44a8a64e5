//! The decoder of the `cjson` library. It accepts the same input as Lua CJSON 2.1.0, and has the same error messages.

use mlua::Value;

use super::{Call, Failure, JsonSettings, MAX_NESTING, Outcome, error};
use crate::number;

pub(super) fn decode(call: &Call<'_>) -> Outcome {
    if call.arguments.len() != 1 {
        return Err(call.bad_argument(1, "expected 1 argument"));
    }
    let input = call.bytes(1)?;
    if matches!(&*input, [0, _, ..] | [_, 0, ..]) {
        return Err(error("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder { call, settings: call.run.json.get(), input: &input, position: 0, start: 0 };
    let token = decoder.token()?;
    let value = decoder.value(token, 0)?;
    match decoder.token()? {
        Token::End => Ok(vec![value]),
        token => Err(decoder.expected("the end", &token)),
    }
}

enum Token {
    /// A bracket, a brace, a comma or a colon.
    Symbol(u8),
    Scalar(Value),
    Invalid(&'static str),
    End,
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    settings: JsonSettings,
    input: &'a [u8],
    position: usize,
    /// The position that an error reports: the start of the last token, or the invalid part of it.
    start: usize,
}

impl<'a> Decoder<'a> {
    fn value(&mut self, token: Token, depth: usize) -> Outcome<Value> {
        match token {
            Token::Scalar(value) => Ok(value),
            Token::Symbol(b'[' | b'{') if depth >= self.settings.decode_max_depth.min(MAX_NESTING) => {
                let depth = depth + 1;
                let position = self.position;
                Err(error(format!("Found too many nested data structures ({depth}) at character {position}")))
            }
            Token::Symbol(b'[') => self.table(b']', depth + 1),
            Token::Symbol(b'{') => self.table(b'}', depth + 1),
            other => Err(self.expected("value", &other)),
        }
    }

    /// Reads the rest of an array or an object, up to the symbol `closing`.
    fn table(&mut self, closing: u8, depth: usize) -> Outcome<Value> {
        let table = self.call.lua.create_table()?;
        let mut length = 0;
        let mut token = self.token()?;
        if matches!(token, Token::Symbol(symbol) if symbol == closing) {
            return Ok(Value::Table(table));
        }
        loop {
            length += 1;
            let (key, first) = if closing == b']' {
                (Value::Integer(length), token)
            } else {
                (self.key(token)?, self.token()?)
            };
            table.raw_set(key, self.value(first, depth)?)?;
            match self.token()? {
                Token::Symbol(b',') => token = self.token()?,
                Token::Symbol(symbol) if symbol == closing => return Ok(Value::Table(table)),
                other if closing == b']' => return Err(self.expected("comma or array end", &other)),
                other => return Err(self.expected("comma or object end", &other)),
            }
        }
    }

    /// Returns the key that `token` contains, and reads the colon after it.
    fn key(&mut self, token: Token) -> Outcome<Value> {
        match token {
            Token::Scalar(key @ Value::String(_)) => match self.token()? {
                Token::Symbol(b':') => Ok(key),
                other => Err(self.expected("colon", &other)),
            },
            other => Err(self.expected("object key string", &other)),
        }
    }

    fn rest(&self) -> &'a [u8] {
        &self.input[self.position..]
    }

    fn token(&mut self) -> Outcome<Token> {
        self.call.run.poll()?;
        self.position +=
            self.rest().iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r')).count();
        self.start = self.position;
        let (token, length) = match self.rest() {
            [] | [0, ..] => (Token::End, 0),
            [symbol @ (b'[' | b']' | b'{' | b'}' | b',' | b':'), ..] => (Token::Symbol(*symbol), 1),
            [b'"', ..] => return self.string(),
            rest if rest.starts_with(b"true") => (Token::Scalar(Value::Boolean(true)), 4),
            rest if rest.starts_with(b"false") => (Token::Scalar(Value::Boolean(false)), 5),
            rest if rest.starts_with(b"null") => (Token::Scalar(Value::NULL), 4),
            _ => self.number(),
        };
        self.position += length;
        Ok(token)
    }

    /// Returns the number at the current position, and its length.
    fn number(&self) -> (Token, usize) {
        let rest = self.rest();
        let is_nonstandard = match rest.strip_prefix(b"-").unwrap_or(rest) {
            [b'+', ..] | [b'0', b'0'..=b'9' | b'x' | b'X', ..] => true,
            digits => digits
                .get(..3)
                .is_some_and(|word| word.eq_ignore_ascii_case(b"inf") || word.eq_ignore_ascii_case(b"nan")),
        };
        let is_allowed = !is_nonstandard || self.settings.decodes_invalid_numbers;
        if !(matches!(rest, [b'-' | b'0'..=b'9', ..]) || (is_nonstandard && is_allowed)) {
            return (Token::Invalid("invalid token"), 0);
        }
        match number::parse_prefix(rest) {
            Some((number, length)) if is_allowed => (Token::Scalar(Value::Number(number)), length),
            _ => (Token::Invalid("invalid number"), 0),
        }
    }

    fn string(&mut self) -> Outcome<Token> {
        let mut string = Vec::new();
        self.position += 1;
        let problem = loop {
            let (byte, length) = match self.rest() {
                [] | [0, ..] => break "unexpected end of string",
                [b'"', ..] => {
                    self.position += 1;
                    return Ok(Token::Scalar(self.call.string(string)?));
                }
                [b'\\', b'u', ..] => {
                    let Some(character) = unicode_escape(self.rest()) else {
                        break "invalid unicode escape code";
                    };
                    string.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                    self.position += 6 * character.len_utf16();
                    continue;
                }
                [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => (*byte, 2),
                [b'\\', b'b', ..] => (0x08, 2),
                [b'\\', b't', ..] => (b'\t', 2),
                [b'\\', b'n', ..] => (b'\n', 2),
                [b'\\', b'f', ..] => (0x0c, 2),
                [b'\\', b'r', ..] => (b'\r', 2),
                [b'\\', ..] => break "invalid escape code",
                [byte, ..] => (*byte, 1),
            };
            string.push(byte);
            self.position += length;
        };
        self.start = self.position;
        Ok(Token::Invalid(problem))
    }

    fn expected(&self, expected: &str, token: &Token) -> Failure {
        let found = match token {
            Token::Symbol(b'[') => "T_ARR_BEGIN",
            Token::Symbol(b']') => "T_ARR_END",
            Token::Symbol(b'{') => "T_OBJ_BEGIN",
            Token::Symbol(b'}') => "T_OBJ_END",
            Token::Symbol(b',') => "T_COMMA",
            Token::Symbol(_) => "T_COLON",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::Invalid(problem) => problem,
            Token::End => "T_END",
        };
        error(format!("Expected {expected} but found {found} at character {}", self.start + 1))
    }
}

/// Decodes the `\uXXXX` at the start of `input`, or a surrogate pair of two such escapes.
fn unicode_escape(input: &[u8]) -> Option<char> {
    let units = input.chunks(6).map_while(|escape| {
        let digits = escape.strip_prefix(b"\\u").filter(|digits| digits.len() == 4)?;
        digits.iter().try_fold(0_u16, |unit, &digit| Some(unit * 16 + char::from(digit).to_digit(16)? as u16))
    });
    char::decode_utf16(units).next()?.ok()
}
