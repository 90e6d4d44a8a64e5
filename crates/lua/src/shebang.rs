//! The optional first line of a script, such as `#!lua flags=no-writes`.

use gramme_resp::Reply;

/// The flags that a script declares in its `#!lua` line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    /// Whether the script promises not to write. The [`Host`](crate::Host) must enforce this.
    pub no_writes: bool,
}

/// Returns the flags of a script's `#!lua` line, or the defaults if it has none.
///
/// Returns Redis' error reply if the line is invalid.
pub fn flags(source: &[u8]) -> Result<Flags, Reply> {
    split(source).map(|(flags, _)| flags)
}

/// Splits a script into its flags and its code. The code keeps the line break, so that line numbers do not change.
pub(crate) fn split(source: &[u8]) -> Result<(Flags, &[u8]), Reply> {
    let mut flags = Flags::default();
    if !source.starts_with(b"#!") {
        return Ok((flags, source));
    }
    let Some(end) = source.iter().position(|&byte| byte == b'\n') else {
        return Err(Reply::Error("ERR Invalid script shebang".to_owned()));
    };
    let error = |problem: &str, word: &str| Reply::Error(format!("ERR {problem}: {word:.128}"));
    let line = String::from_utf8_lossy(&source[..end]);
    let mut words = line.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|&engine| engine != "#!lua") {
        return Err(error("Unexpected engine in script shebang", engine));
    }
    for word in words {
        let list = word.strip_prefix("flags=").ok_or_else(|| error("Unknown lua shebang option", word))?;
        for flag in list.split(',').filter(|_| !list.is_empty()) {
            match flag {
                "no-writes" => flags.no_writes = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(error("Unexpected flag in script shebang", flag)),
            }
        }
    }
    Ok((flags, &source[end..]))
}
