//! Parses the `gramme` commands in messages, help texts, alerts and the documentation.
//!
//! A command must be complete if it is in a code block or parentheses, or follows "run" in its sentence. Elsewhere, it may be
//! only the name of a command or option, and can lack arguments.

use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{Command, CommandFactory};

use crate::cli::Cli;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// The values that are tried for a placeholder.
const SAMPLES: [&str; 7] = [
    "1",
    "1h",
    "b/k",
    "read",
    "lww",
    "20300131-120000-250f3a9c1",
    "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p",
];

#[derive(Debug)]
struct Advice {
    command: String,
    must_be_complete: bool,
}

fn collect_files(path: PathBuf, files: &mut Vec<PathBuf>) {
    if path.is_file() {
        files.push(path);
    } else if !["tests", "testkit", "target"].iter().any(|name| path.ends_with(name)) {
        for entry in path.read_dir().expect("a directory") {
            collect_files(entry.expect("an entry").path(), files);
        }
    }
}

fn find_advice(text: &str) -> Vec<Advice> {
    let mut found = Vec::new();
    let mut prose = String::new();
    let mut block = None;
    for line in text.replace("\\\n", "").lines() {
        let line = line.trim_start().trim_start_matches(['/', '!']).trim();
        if let Some(language) = line.strip_prefix("```") {
            block = block.is_none().then_some(language);
        }
        let shell_line = match block {
            Some("sh") => line,
            Some("console") => line.split_once("$ ").unwrap_or_default().1,
            _ => "",
        };
        for (at, _) in shell_line.match_indices("gramme ") {
            let (before, command) = shell_line.split_at(at);
            // The word is also the name of the package, the service and their user.
            let previous = before.split_whitespace().last().unwrap_or("sudo");
            let is_program = ["sudo", "gramme", "--", "|", "&&"].contains(&previous)
                || previous.ends_with(['(', ')'])
                || previous.contains('=') && before.ends_with(' ');
            if is_program {
                found.push(Advice { command: command.to_owned(), must_be_complete: true });
            }
        }
        prose += if line.is_empty() { ". " } else { line };
        prose += " ";
    }
    for (at, _) in prose.match_indices("`gramme ") {
        let command = prose[at + 1..].split('`').next().unwrap_or_default();
        let sentence = prose[..=at].rsplit(". ").next().and_then(|text| text.rsplit(['|', ';', '"']).next());
        let must_be_complete =
            sentence.unwrap_or_default().to_lowercase().contains("run `") || prose[..at].ends_with('(');
        found.push(Advice { command: command.to_owned(), must_be_complete });
    }
    found
}

fn is_placeholder(word: &str) -> bool {
    word.contains(['{', '$', '…'])
        || word.starts_with(char::is_uppercase) && !word.contains(char::is_lowercase)
}

/// Parses `words`, and tries all samples for their placeholders.
fn parse(cli: &mut Command, words: &[&str]) -> Result<(), clap::Error> {
    let mut result = cli.try_get_matches_from_mut(words).map(drop);
    let Some(at) = words.iter().position(|word| is_placeholder(word)) else { return result };
    for sample in SAMPLES {
        if !result
            .as_ref()
            .is_err_and(|error| matches!(error.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue))
        {
            break;
        }
        result = parse(cli, &[&words[..at], &[sample], &words[at + 1..]].concat());
    }
    result
}

fn check(advice: &Advice) -> Result<(), String> {
    // Without --id, the command only prints the plan and fails.
    let mut cli = Cli::command().mut_subcommand("plan", |plan| {
        plan.mut_subcommand("commit", |commit| commit.mut_arg("id", |id| id.required(true)))
    });
    // The list of lost nodes can be empty, so its placeholder includes the space.
    let command = advice.command.replace("$(", "$").replace("2>", ">").replace("recover{", "recover {");
    let command = command.split(['|', '&', '>', '<', ';', ')']).next().unwrap_or_default();
    let words: Vec<String> = shlex::Shlex::new(command).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let Err(error) = parse(&mut cli, &words) else { return Ok(()) };
    let is_incomplete = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => return Ok(()),
        ErrorKind::MissingRequiredArgument | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => true,
        ErrorKind::InvalidValue => words.last().is_some_and(|word| word.starts_with("--")),
        _ => false,
    };
    if is_incomplete && !advice.must_be_complete {
        Ok(())
    } else {
        Err(format!("`{command}`: {:?}", error.kind()))
    }
}

#[test]
fn advised_commands_parse() {
    let mut files = Vec::new();
    for path in ["README.md", "crates", "docs", "xtask/package"] {
        collect_files(Path::new(ROOT).join(path), &mut files);
    }
    let mut count = 0;
    let mut errors = Vec::new();
    for file in files {
        for advice in find_advice(&String::from_utf8_lossy(&std::fs::read(&file).expect("a file"))) {
            count += 1;
            if let Err(error) = check(&advice) {
                errors.push(format!("{}: {error}", file.strip_prefix(ROOT).expect("a prefix").display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(count > 500, "only {count} commands were found");
}

#[test]
fn wrong_advice_is_detected() {
    for text in [
        "Run `gramme plan add NODE` and `gramme plan \\\n commit`.",
        "See `gramme backup --check`.",
        "```sh\nsudo gramme backup LOCATION --keep 1m\n```",
        "```console\nn1$ gramme user add $NAME > secret\n```",
    ] {
        assert!(find_advice(text).iter().any(|advice| check(advice).is_err()), "{text}");
    }
}
