//! Recognizes the usual scripts whose only key is `KEYS[1]`, so that a server need not run them to find their key.

use crate::lexer::{Kind, Lexer};
use crate::shebang;

/// The names through which a script could call a command or change `KEYS` in a way that is not recognized.
const SENSITIVE_NAMES: [&[u8]; 4] = [b"redis", b"server", b"KEYS", b"_G"];
/// The length of the longest source that is inspected, in bytes. The caller's thread also serves other clients.
const MAX_INSPECTED_BYTES: usize = 8 << 10;

/// Returns `true` if the source shows that the first argument of every command, if it has one, is `KEYS[1]`.
///
/// The script may keep `KEYS[1]` in one local variable that it uses for nothing else.
#[must_use]
pub fn uses_only_first_key(source: &[u8]) -> bool {
    let Some(tokens) = tokens(source) else { return false };
    let mut rest = &tokens[..];
    let mut alias = None::<&[u8]>;
    loop {
        rest = match rest {
            [] => return true,
            [b"redis", b".", b"call" | b"pcall", b"(", command, arguments @ ..] if is_quoted(command) => {
                match arguments {
                    [b")", later @ ..] | [b",", b"KEYS", b"[", b"1", b"]", b"," | b")", later @ ..] => later,
                    [b",", name, b"," | b")", later @ ..] if alias == Some(*name) => later,
                    _ => return false,
                }
            }
            [b"redis", b".", function, later @ ..] if !function.ends_with(b"call") => later,
            [b"local", name, b"=", b"KEYS", b"[", b"1", b"]", later @ ..]
                if alias.is_none()
                    && !tokens[..tokens.len() - rest.len()].contains(name)
                    && matches!(later, [b";" | b"local" | b"if" | b"return" | b"redis", ..]) =>
            {
                alias = Some(*name);
                later
            }
            [token, later @ ..] if alias != Some(*token) && !SENSITIVE_NAMES.contains(token) => later,
            _ => return false,
        };
    }
}

fn is_quoted(token: &[u8]) -> bool {
    matches!(token, [b'"' | b'\'', ..])
}

/// Returns the text of each token, or `None` if the source is malformed or too long.
fn tokens(source: &[u8]) -> Option<Vec<&[u8]>> {
    if source.len() > MAX_INSPECTED_BYTES {
        return None;
    }
    let mut lexer = Lexer::new(shebang::split(source).ok()?.1);
    let mut tokens = Vec::new();
    loop {
        let token = lexer.next_token().ok()?;
        if matches!(token.kind, Kind::End) {
            return Some(tokens);
        }
        tokens.push(token.text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_scripts_are_recognized() {
        for source in [
            "return 1",
            "#!lua\nif redis.call('get', KEYS[1]) == ARGV[1] then return redis.pcall(\"del\", KEYS[1]) end",
            "local key = KEYS[1] local now = redis.call('time') redis.call('set', key, now[1]) redis.log(1, 'KEYS')",
        ] {
            assert!(uses_only_first_key(source.as_bytes()), "{source}");
        }
    }

    #[test]
    fn long_source_is_not_inspected() {
        assert!(!uses_only_first_key(&vec![b';'; crate::MAX_SOURCE_BYTES]));
    }

    #[test]
    fn scripts_that_may_use_other_keys_are_not_recognized() {
        for source in [
            "redis.call('get', KEYS[2])",
            "redis.call('get', KEYS[1] .. 'x')",
            "redis.call(unpack(ARGV))",
            "redis.call('get', 'k' .. redis.call('get', KEYS[1]))",
            "local call = redis.call call('get', 'k')",
            "server.call('get', 'k')",
            "_G['redis'].call('get', 'k')",
            "KEYS[1] = 'k' redis.call('get', KEYS[1])",
            "local key = KEYS[1] .. 'x' redis.call('get', key)",
            "local key = KEYS[1]; key = 'k' redis.call('get', key)",
            "local key = 'k' do local key = KEYS[1]; end redis.call('get', key)",
        ] {
            assert!(!uses_only_first_key(source.as_bytes()), "{source}");
        }
    }
}
