//! Which files of a crate import each other: never in a circle.
//!
//! Files that import each other can only be read, tested and changed together. Cargo refuses circles of crates, and nothing
//! refuses circles of files, so this check reads the paths in the sources. A path that leads through a re-export (`pub use`)
//! counts for the file that defines the name.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, anyhow};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// A path of a module or a name, from the crate's root: `["node", "map", "Map"]`.
type Names = Vec<String>;

/// The files of a crate by their module paths, each with those that it imports.
pub(crate) fn imports(src: &Path) -> anyhow::Result<BTreeMap<Names, BTreeSet<Names>>> {
    let mut files = BTreeMap::new();
    read(src, &mut Vec::new(), &mut files)?;
    let imports = files.iter().map(|(module, file)| {
        let found = file.mentions.iter().filter_map(|path| file_of(&files, path));
        (module.clone(), found.filter(|other| other != module).collect())
    });
    Ok(imports.collect())
}

/// Files that import each other, in order; none if there is no circle.
pub(crate) fn find_cycle(imports: &BTreeMap<Names, BTreeSet<Names>>) -> Option<Vec<String>> {
    let mut left = imports.clone();
    // A file that imports none of those left is in no circle.
    while let Some(free) =
        left.iter().find(|(_, others)| others.iter().all(|other| !left.contains_key(other)))
    {
        let free = free.0.clone();
        left.remove(&free);
    }
    let mut walk = vec![left.keys().next()?.clone()];
    loop {
        let next = left[walk.last()?].iter().find(|other| left.contains_key(*other))?.clone();
        if let Some(start) = walk.iter().position(|seen| *seen == next) {
            walk.push(next);
            return Some(walk[start..].iter().map(|module| module.join("::")).collect());
        }
        walk.push(next);
    }
}

#[derive(Default)]
struct File {
    mentions: BTreeSet<Names>,
    /// What `pub use` hands on: the name here, and where it leads.
    exports: BTreeMap<String, Names>,
}

fn read(directory: &Path, module: &mut Names, files: &mut BTreeMap<Names, File>) -> anyhow::Result<()> {
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let is_root = matches!(name.as_str(), "lib" | "main" | "mod");
        if !is_root {
            module.push(name);
        }
        if path.is_dir() {
            read(&path, module, files)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path)?;
            let tokens =
                text.parse::<TokenStream>().map_err(|error| anyhow!("{}: {error}", path.display()))?;
            let file = files.entry(module.clone()).or_default();
            Reader { module, file, aliases: BTreeMap::new() }.items(&tokens.into_iter().collect::<Vec<_>>());
        }
        if !is_root {
            module.pop();
        }
    }
    Ok(())
}

/// The file that defines what `path` names. None for a module as a whole: what is used of it is mentioned where it is used.
fn file_of(files: &BTreeMap<Names, File>, path: &[String]) -> Option<Names> {
    let mut path = path.to_vec();
    loop {
        let depth = (0..=path.len()).rev().find(|depth| files.contains_key(&path[..*depth]))?;
        let (module, rest) = path.split_at(depth);
        let target = files[module].exports.get(rest.first()?).map(|target| [target, &rest[1..]].concat());
        match target {
            Some(target) if target != path => path = target,
            _ => return Some(module.to_vec()),
        }
    }
}

struct Reader<'a> {
    module: &'a [String],
    file: &'a mut File,
    /// What `use` has given a short name here.
    aliases: BTreeMap<String, Names>,
}

impl Reader<'_> {
    fn items(&mut self, tokens: &[TokenTree]) {
        let mut at = 0;
        while at < tokens.len() {
            at += if is_test(&tokens[at..]) {
                item_length(&tokens[at..])
            } else if is_ident(&tokens[at], "use") {
                self.import(&tokens[at + 1..], at > 0 && is_public(&tokens[at - 1]));
                item_length(&tokens[at..])
            } else {
                self.expression(&tokens[at..])
            };
        }
    }

    /// Takes a path, a group or one token, and says how many tokens those were.
    fn expression(&mut self, tokens: &[TokenTree]) -> usize {
        if let TokenTree::Group(group) = &tokens[0] {
            self.items(&group.stream().into_iter().collect::<Vec<_>>());
            return 1;
        }
        let mut path = Vec::new();
        let mut at = 0;
        while let Some(TokenTree::Ident(name)) = tokens.get(at) {
            path.push(name.to_string());
            at += 1;
            if !is_colons(&tokens[at..]) {
                break;
            }
            at += 2;
        }
        if path.len() > 1 {
            self.file.mentions.extend(self.absolute(&path));
        }
        at.max(1)
    }

    fn import(&mut self, tokens: &[TokenTree], is_export: bool) {
        let mut leaves = Vec::new();
        tree(tokens, &mut Vec::new(), &mut leaves);
        for (name, path) in leaves {
            let Some(path) = self.absolute(&path) else { continue };
            if is_export {
                self.file.exports.insert(name, path);
            } else {
                self.file.mentions.insert(path.clone());
                self.aliases.insert(name, path);
            }
        }
    }

    /// The path from the crate's root; none if it leads to another crate.
    fn absolute(&self, path: &[String]) -> Option<Names> {
        let (first, rest) = path.split_first()?;
        let start = match first.as_str() {
            "crate" => Vec::new(),
            "self" => self.module.to_vec(),
            "super" => {
                let ups = path.iter().take_while(|name| *name == "super").count();
                let start = self.module[..self.module.len().saturating_sub(ups)].to_vec();
                return Some([&start, &path[ups..]].concat());
            }
            name => match self.aliases.get(name) {
                Some(target) => target.clone(),
                None => [self.module, &path[..1]].concat(),
            },
        };
        Some([&start, rest].concat())
    }
}

/// The names that a `use` brings, each with its path.
fn tree(tokens: &[TokenTree], prefix: &mut Names, leaves: &mut Vec<(String, Names)>) {
    let depth = prefix.len();
    let mut name = None;
    for token in tokens {
        match token {
            TokenTree::Ident(ident) if ident == "as" => {}
            TokenTree::Ident(ident) => {
                if name.is_none() {
                    prefix.push(ident.to_string());
                }
                name = Some(ident.to_string());
            }
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                for part in group.stream().into_iter().collect::<Vec<_>>().split(|token| is_punct(token, ','))
                {
                    tree(part, prefix, leaves);
                }
                name = None;
            }
            TokenTree::Punct(punct) if punct.as_char() == ':' => name = None,
            TokenTree::Punct(punct) if punct.as_char() == '*' => {
                prefix.push("*".to_owned());
                name = Some("*".to_owned());
            }
            TokenTree::Punct(punct) if punct.as_char() == ';' => break,
            _ => {}
        }
    }
    if let Some(name) = name {
        let path = if name == "self" { prefix[..prefix.len() - 1].to_vec() } else { prefix.clone() };
        let name = if name == "self" { path.last().cloned().unwrap_or_default() } else { name };
        leaves.push((name, path));
    }
    prefix.truncate(depth);
}

/// Whether an item begins here that only tests have.
fn is_test(tokens: &[TokenTree]) -> bool {
    let [first, TokenTree::Group(attribute), ..] = tokens else { return false };
    is_punct(first, '#') && attribute.stream().to_string().replace(' ', "") == "cfg(test)"
}

/// Through the item's last brace or semicolon.
fn item_length(tokens: &[TokenTree]) -> usize {
    let is_import = is_ident(&tokens[0], "use");
    let is_end = |token: &TokenTree| match token {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace && !is_import,
        token => is_punct(token, ';'),
    };
    tokens.iter().position(is_end).map_or(tokens.len(), |end| end + 1)
}

fn is_colons(tokens: &[TokenTree]) -> bool {
    matches!(tokens, [first, second, ..] if is_punct(first, ':') && is_punct(second, ':'))
}

fn is_punct(token: &TokenTree, char: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == char)
}

fn is_ident(token: &TokenTree, name: &str) -> bool {
    matches!(token, TokenTree::Ident(ident) if ident == name)
}

/// `pub`, or the end of `pub(crate)`.
fn is_public(token: &TokenTree) -> bool {
    is_ident(token, "pub")
        || matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Parenthesis)
}
