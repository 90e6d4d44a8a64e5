//! A copy of the documents in SQLite. It uses the `sqlite3` program, because compiling the library would slow down CI.

use std::fs::File;
use std::io::{BufWriter, Write};

use tempfile::TempDir;
use xtask::run::{output, require_program, text};

use super::documents::Document;
use crate::bench::dataset::key;

const PROGRAM: &str = "sqlite3";
/// The database is temporary, and its indexes should fit in the cache.
const WRITE_SETTINGS: &str =
    "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -1000000";

pub(super) struct Sqlite {
    directory: TempDir,
}

impl Sqlite {
    pub(super) fn create() -> anyhow::Result<Self> {
        require_program(PROGRAM, "sqlite3")?;
        let sqlite = Self { directory: tempfile::tempdir()? };
        sqlite.run(&[WRITE_SETTINGS, include_str!("schema.sql")])?;
        Ok(sqlite)
    }

    /// Stores or deletes the documents with the given numbers, which must be distinct.
    pub(super) fn apply(
        &self,
        changes: impl Iterator<Item = (usize, Option<Document>)>,
    ) -> anyhow::Result<()> {
        let path = self.directory.path().join("changes");
        let mut file = BufWriter::new(File::create(&path)?);
        for (number, document) in changes {
            let body = document.map_or_else(|| "null".to_owned(), |document| document.to_json());
            writeln!(file, "{}\t{body}", key(number))?;
        }
        file.flush()?;
        let commands: [&str; 6] = [
            WRITE_SETTINGS,
            "CREATE TEMP TABLE changes (key TEXT, body TEXT)",
            // Unlike the other modes, this one does not interpret quotes.
            ".mode ascii",
            r#".separator "\t" "\n""#,
            &format!(".import '{}' changes", text(&path)?),
            include_str!("apply.sql"),
        ];
        self.run(&commands).map(drop)
    }

    /// Returns the rows of a query, with `|` between the columns.
    pub(super) fn select(&self, sql: &str) -> anyhow::Result<Vec<String>> {
        Ok(self.run(&[".nullvalue null", sql])?.lines().map(str::to_owned).collect())
    }

    fn run(&self, commands: &[&str]) -> anyhow::Result<String> {
        let database = self.directory.path().join("documents.db");
        // The user's `.sqliterc` could change the output format.
        output(PROGRAM, &[&["-bail", "-init", "/dev/null", text(&database)?][..], commands].concat())
    }
}
