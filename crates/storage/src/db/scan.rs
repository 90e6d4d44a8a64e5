//! The iterator over the keys of a [`Db`].

use bytes::Bytes;

use super::{Db, Error, MAX_KEY_BYTES, row_key};
use crate::raw::{Namespace, Range, Row, RowKey};

/// The maximum number of rows in one read.
const PAGE_ROWS: usize = 256;

/// The result of [`Db::scan`], which yields keys and their values, and ends after an error.
///
/// It is no snapshot. It yields each key that exists throughout the scan exactly once.
#[derive(Debug)]
#[must_use]
pub struct Scan<'a> {
    db: &'a Db,
    page: std::vec::IntoIter<(RowKey, Row)>,
    /// The rows that follow `page`, if there may be any.
    rest: Option<Range>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(db: &'a Db, prefix: &[u8]) -> Self {
        let all = Range { prefix: Bytes::copy_from_slice(prefix), ..Range::new(Namespace::Data, 0, 0) };
        Self { db, page: Vec::new().into_iter(), rest: Some(all) }
    }

    /// Makes a scan that has not started begin after `key`, in its own direction.
    pub fn after(self, key: impl AsRef<[u8]>) -> Self {
        let after = Some(row_key(Bytes::copy_from_slice(key.as_ref())));
        Self { rest: self.rest.map(|rest| Range { after, ..rest }), ..self }
    }

    /// Makes a scan that has not started yield its keys in descending order.
    pub fn reversed(self) -> Self {
        Self { rest: self.rest.map(|rest| Range { is_reversed: true, ..rest }), ..self }
    }

    fn read_page(&mut self, range: Range) -> Result<(), Error> {
        if range.prefix.len().max(range.after.as_ref().map_or(0, |after| after.key.len())) > MAX_KEY_BYTES {
            return Err(Error::TooLarge);
        }
        let page =
            self.db.store.scan(&range, PAGE_ROWS).map_err(|error| Error::from_read(error, &self.db.path))?;
        self.page = page.rows.into_iter();
        self.rest = page.next.map(|last| Range { after: Some(last), ..range });
        Ok(())
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<(Vec<u8>, Vec<u8>), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((name, row)) = self.page.next() {
                return Some(Ok((name.key.into(), row.value.into())));
            }
            let rest = self.rest.take()?;
            if let Err(error) = self.read_page(rest) {
                return Some(Err(error));
            }
        }
    }
}
