//! Parses the command grammar in `commands.txt` and the scripts in `scripts.txt`.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use rand::RngExt;
use rand::rngs::StdRng;

use super::compare::Comparison;

/// The sections of the grammar that do not describe a data type.
const SHARED_SECTIONS: [&str; 4] = ["any", "interference", "several", "state"];
/// The prefix of the sections for large collections.
pub(super) const LAYERED: &str = "layered-";

/// A command with placeholders.
pub(super) struct Template {
    pub(super) text: &'static str,
    pub(super) comparison: Comparison,
}

/// The command templates by section, and the alternatives of each placeholder.
pub(super) struct Grammar {
    sections: BTreeMap<&'static str, Vec<Template>>,
    placeholders: BTreeMap<&'static str, Vec<&'static str>>,
}

impl Grammar {
    /// Parses the grammar, without the commands that contain one of the `missing` words.
    pub(super) fn load(missing: &[&str]) -> anyhow::Result<Self> {
        let mut grammar = Self { sections: BTreeMap::new(), placeholders: BTreeMap::new() };
        let mut section = "";
        for line in include_str!("commands.txt").lines().filter(|line| !line.starts_with('#')) {
            if let Some(name) = line.strip_prefix('[') {
                section = name.trim_end_matches(']');
            } else if let Some(definition) = line.strip_prefix('{') {
                let (name, alternatives) = definition.split_once("} =").context(line)?;
                grammar.placeholders.insert(name, alternatives.split('|').map(str::trim).collect());
            } else if !line.is_empty() && !mentions(line, missing) {
                let (comparison, text) = line.split_once(' ').context(line)?;
                let template = Template { text, comparison: Comparison::parse(comparison)? };
                grammar.sections.entry(section).or_default().push(template);
            }
        }
        Ok(grammar)
    }

    /// Returns the names of the sections that describe a data type.
    pub(super) fn data_types(&self) -> Vec<&'static str> {
        self.sections
            .keys()
            .copied()
            .filter(|name| !SHARED_SECTIONS.contains(name) && !name.starts_with(LAYERED))
            .collect()
    }

    pub(super) fn section(&self, name: &str) -> &[Template] {
        &self.sections[name]
    }

    /// Replaces each placeholder in `text` with a random alternative.
    pub(super) fn expand(&self, text: &str, key: &str, rng: &mut StdRng) -> anyhow::Result<String> {
        let Some((before, rest)) = text.split_once('{') else { return Ok(text.to_owned()) };
        let (name, after) = rest.split_once('}').context("a placeholder is not closed")?;
        let replacement = match (name, self.placeholders.get(name)) {
            ("key", _) => key.to_owned(),
            ("unique", _) => rng.random_range(1_000..10_000_000_u32).to_string(),
            (_, Some(alternatives)) => {
                let alternative = *choose(alternatives, rng);
                self.expand(alternative, key, rng)?
            }
            (_, None) => bail!("the placeholder {name} is not defined"),
        };
        Ok(format!("{before}{replacement}{}", self.expand(after, key, rng)?))
    }
}

/// A script of the corpus.
pub(super) struct Script {
    pub(super) name: &'static str,
    pub(super) comparison: Comparison,
    pub(super) arguments: &'static str,
    pub(super) source: &'static str,
}

/// Parses the corpus, without the scripts that contain one of the `missing` words.
pub(super) fn scripts(missing: &[&str]) -> anyhow::Result<Vec<Script>> {
    let mut scripts = Vec::new();
    for entry in include_str!("scripts.txt").split("\n--- ").skip(1) {
        let (header, source) = entry.split_once('\n').context(entry)?;
        let fields: Vec<&str> = header.split('|').map(str::trim).collect();
        let [name, comparison, arguments] = fields[..] else { bail!("malformed header '{header}'") };
        if !mentions(source, missing) {
            scripts.push(Script { name, comparison: Comparison::parse(comparison)?, arguments, source });
        }
    }
    Ok(scripts)
}

fn mentions(text: &str, words: &[&str]) -> bool {
    text.split(|letter: char| !letter.is_ascii_alphabetic()).any(|word| words.contains(&word))
}

pub(super) fn choose<'a, T>(items: &'a [T], rng: &mut StdRng) -> &'a T {
    &items[rng.random_range(0..items.len())]
}

/// Splits a command into words, and decodes `''` and escapes such as `%20`.
pub(super) fn words(command: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    command.split_whitespace().map(|word| decode(if word == "''" { "" } else { word })).collect()
}

fn decode(word: &str) -> anyhow::Result<Vec<u8>> {
    let mut parts = word.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).context("an escape needs two digits")?;
        bytes.push(u8::from_str_radix(digits, 16)?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn data_files_are_well_formed() {
        let grammar = Grammar::load(&[]).unwrap();
        let mut rng = StdRng::seed_from_u64(0);
        let commands = grammar.sections.values().flatten().map(|template| template.text);
        for text in commands.chain(grammar.placeholders.values().flatten().copied()) {
            words(&grammar.expand(text, "k", &mut rng).unwrap()).unwrap();
        }
        let all = scripts(&[]).unwrap();
        assert!(all.iter().all(|script| words(script.arguments).is_ok()));
        assert_eq!(scripts(&["DELIFEQ"]).unwrap().len(), all.len() - 1);
    }
}
