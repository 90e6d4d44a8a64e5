//! The `cjson` library (Lua CJSON 2.1.0): its settings and its encoder.
//!
//! Strings are bytes and need not be UTF-8, and scripts compare error messages, so a general JSON library does not fit.

use mlua::{Table, Value};

use super::json_decode::decode;
use super::{Call, Entry, Failure, MAX_NESTING, Outcome, error, type_name};
use crate::number::{self, LUA_PRECISION};

pub(super) const FUNCTIONS: &[Entry] = &[
    ("encode", encode),
    ("decode", decode),
    ("encode_sparse_array", encode_sparse_array),
    ("encode_max_depth", |call| {
        configure(call, |json| integer(call, 1, 1, MAX_INT, &mut json.encode_max_depth))
    }),
    ("decode_max_depth", |call| {
        configure(call, |json| integer(call, 1, 1, MAX_INT, &mut json.decode_max_depth))
    }),
    ("encode_number_precision", |call| {
        configure(call, |json| integer(call, 1, 1, LUA_PRECISION, &mut json.precision))
    }),
    ("encode_keep_buffer", |call| configure(call, |json| switch(call, &mut json.keeps_buffer))),
    ("encode_invalid_numbers", encode_invalid_numbers),
    ("decode_invalid_numbers", |call| {
        configure(call, |json| switch(call, &mut json.decodes_invalid_numbers))
    }),
];

const MAX_INT: usize = i32::MAX as usize;

/// How NaN and the infinities are encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InvalidNumbers {
    Rejected,
    Allowed,
    Null,
}

/// The settings of `cjson`, which last until the end of a script.
#[derive(Clone, Copy)]
pub(crate) struct JsonSettings {
    /// Whether an excessively sparse array is encoded as an object instead of being rejected.
    converts_sparse: bool,
    /// An array is excessively sparse if its largest key exceeds both `sparse_safe` and this multiple of its entries.
    sparse_ratio: usize,
    sparse_safe: usize,
    encode_max_depth: usize,
    precision: usize,
    /// Has no effect.
    keeps_buffer: bool,
    invalid_numbers: InvalidNumbers,
    pub(super) decode_max_depth: usize,
    pub(super) decodes_invalid_numbers: bool,
}

impl JsonSettings {
    pub(crate) const DEFAULT: Self = Self {
        converts_sparse: false,
        sparse_ratio: 2,
        sparse_safe: 10,
        encode_max_depth: MAX_NESTING,
        precision: LUA_PRECISION,
        keeps_buffer: true,
        invalid_numbers: InvalidNumbers::Rejected,
        decode_max_depth: MAX_NESTING,
        decodes_invalid_numbers: true,
    };
}

/// Applies `change` to the settings, and returns its result.
fn configure(call: &Call<'_>, change: impl FnOnce(&mut JsonSettings) -> Outcome<Value>) -> Outcome {
    let mut settings = call.run.json.get();
    let result = change(&mut settings)?;
    call.run.json.set(settings);
    Ok(vec![result])
}

/// Sets `setting` to an argument if there is one, and returns the setting.
fn integer(call: &Call<'_>, position: usize, min: usize, max: usize, setting: &mut usize) -> Outcome<Value> {
    let value = usize::try_from(call.integer_or(position, *setting as i64)?).ok();
    *setting = value
        .filter(|value| (min..=max).contains(value))
        .ok_or_else(|| call.bad_argument(1, &format!("expected integer between {min} and {max}")))?;
    Ok(Value::Integer(*setting as i64))
}

/// Sets `setting` to the first argument if there is one, and returns the setting.
fn switch(call: &Call<'_>, setting: &mut bool) -> Outcome<Value> {
    *setting = match call.get(1) {
        None => *setting,
        Some(Value::Boolean(is_on)) => *is_on,
        Some(_) => match &*call.bytes(1)? {
            b"on" => true,
            b"off" => false,
            other => {
                let problem = format!("invalid option '{:.80}'", String::from_utf8_lossy(other));
                return Err(call.bad_argument(1, &problem));
            }
        },
    };
    Ok(Value::Boolean(*setting))
}

fn encode_sparse_array(call: &Call<'_>) -> Outcome {
    let mut settings = call.run.json.get();
    let results = vec![
        switch(call, &mut settings.converts_sparse)?,
        integer(call, 2, 0, MAX_INT, &mut settings.sparse_ratio)?,
        integer(call, 3, 0, MAX_INT, &mut settings.sparse_safe)?,
    ];
    call.run.json.set(settings);
    Ok(results)
}

fn encode_invalid_numbers(call: &Call<'_>) -> Outcome {
    configure(call, |settings| {
        let is_null = match call.get(1) {
            Some(Value::String(option)) => *option == "null",
            Some(_) => false,
            None => settings.invalid_numbers == InvalidNumbers::Null,
        };
        if is_null {
            settings.invalid_numbers = InvalidNumbers::Null;
            return call.string("null");
        }
        let mut is_allowed = settings.invalid_numbers == InvalidNumbers::Allowed;
        let result = switch(call, &mut is_allowed)?;
        settings.invalid_numbers =
            if is_allowed { InvalidNumbers::Allowed } else { InvalidNumbers::Rejected };
        Ok(result)
    })
}

fn encode(call: &Call<'_>) -> Outcome {
    if call.arguments.len() != 1 {
        return Err(call.bad_argument(1, "expected 1 argument"));
    }
    let mut encoder = Encoder { call, settings: call.run.json.get(), output: Vec::new() };
    encoder.value(&call.arguments[0], 0)?;
    Ok(vec![call.string(encoder.output)?])
}

struct Encoder<'a> {
    call: &'a Call<'a>,
    settings: JsonSettings,
    output: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Outcome<()> {
        self.call.run.poll()?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.append(b"null"),
            Value::Boolean(true) => self.append(b"true"),
            Value::Boolean(false) => self.append(b"false"),
            Value::String(string) => self.string(&string.as_bytes()),
            Value::Table(table) => self.table(table, depth + 1),
            _ => self.number(number::of(value).ok_or_else(|| unsupported(value, "type not supported"))?),
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> Outcome<()> {
        if depth > self.settings.encode_max_depth.min(MAX_NESTING) {
            return Err(error(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        let Some(length) = self.array_length(table)? else { return self.object(table, depth) };
        for index in 1..=length {
            self.append(if index == 1 { b"[" } else { b"," })?;
            self.value(&table.raw_get::<Value>(index)?, depth)?;
        }
        self.append(b"]")
    }

    /// Returns the length of the array that represents a table, or `None` for an object. An empty table is an object.
    fn array_length(&self, table: &Table) -> Outcome<Option<usize>> {
        let Some((count @ 1.., largest)) = self.call.array_size(table)? else { return Ok(None) };
        let JsonSettings { converts_sparse, sparse_ratio, sparse_safe, .. } = self.settings;
        if sparse_ratio == 0 || largest <= sparse_safe.max(count.saturating_mul(sparse_ratio)) {
            Ok(Some(largest))
        } else if converts_sparse {
            Ok(None)
        } else {
            Err(error("Cannot serialise table: excessively sparse array"))
        }
    }

    fn object(&mut self, table: &Table, depth: usize) -> Outcome<()> {
        self.append(b"{")?;
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if index > 0 {
                self.append(b",")?;
            }
            if let Some(number) = number::of(&key) {
                self.append(b"\"")?;
                self.number(number)?;
                self.append(b"\"")?;
            } else if let Value::String(string) = &key {
                self.string(&string.as_bytes())?;
            } else {
                return Err(unsupported(&key, "table key must be a number or string"));
            }
            self.append(b":")?;
            self.value(&value, depth)?;
        }
        self.append(b"}")
    }

    fn number(&mut self, number: f64) -> Outcome<()> {
        match (number.is_finite(), self.settings.invalid_numbers) {
            (false, InvalidNumbers::Rejected) => {
                Err(error("Cannot serialise number: must not be NaN or Inf"))
            }
            (false, InvalidNumbers::Null) => self.append(b"null"),
            _ if number.is_nan() => self.append(b"nan"),
            _ => self.append(number::format(number, self.settings.precision).as_bytes()),
        }
    }

    fn string(&mut self, string: &[u8]) -> Outcome<()> {
        const HEX: &[u8; 16] = b"0123456789abcdef";
        self.append(b"\"")?;
        for &byte in string {
            match byte {
                b'"' | b'\\' | b'/' => self.append(&[b'\\', byte]),
                0x08 => self.append(b"\\b"),
                b'\t' => self.append(b"\\t"),
                b'\n' => self.append(b"\\n"),
                0x0c => self.append(b"\\f"),
                b'\r' => self.append(b"\\r"),
                _ if byte.is_ascii_control() => self.append(&[
                    b'\\',
                    b'u',
                    b'0',
                    b'0',
                    HEX[usize::from(byte >> 4)],
                    HEX[usize::from(byte & 15)],
                ]),
                _ => self.append(&[byte]),
            }?;
        }
        self.append(b"\"")
    }

    fn append(&mut self, bytes: &[u8]) -> Outcome<()> {
        self.call.append(&mut self.output, bytes)
    }
}

fn unsupported(value: &Value, reason: &str) -> Failure {
    error(format!("Cannot serialise {}: {reason}", type_name(value)))
}
