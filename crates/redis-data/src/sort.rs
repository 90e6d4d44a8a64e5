//! `SORT` and `SORT_RO` on a set or sorted set, without the options that access other keys.

use bytes::Bytes;
use gramme_object::{MemberRange, ValueView};
use gramme_resp::Reply;

use crate::args::Args;
use crate::collections::{bulks, in_redis_order};
use crate::error::{Outcome, error, syntax, wrong_type};
use crate::plan::Plan;
use crate::query::Query;
use crate::sorted::parse_lenient_score;
use crate::unsupported::unsupported;

pub(crate) fn sort(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let mut offset = 0;
    let mut limit = usize::MAX;
    let mut is_descending = false;
    let mut is_alphabetic = false;
    let mut keeps_order = false;
    let mut has_get = false;
    while let Some(word) = args.word() {
        match (&*word.lower, args.arguments.len()) {
            (direction @ ("asc" | "desc"), _) => is_descending = direction == "desc",
            ("alpha", _) => is_alphabetic = true,
            ("limit", 2..) => {
                offset = usize::try_from(args.integer()?).unwrap_or(0);
                limit = usize::try_from(args.integer()?).unwrap_or(usize::MAX);
            }
            // A pattern without `*` names no key, and means that the members are not sorted.
            ("by", 1..) if !args.arguments.as_slice()[0].contains(&b'*') => {
                args.arguments.next();
                keeps_order = true;
            }
            // `#` is the member itself.
            ("get", 1..) if !has_get && args.option("#") => has_get = true,
            (option @ ("by" | "get" | "store"), 1..) => {
                let reason = "BY and GET read other keys, and STORE creates a list; use a sorted set";
                return Err(unsupported(&*args.session, &format!("{}|{option}", args.name), reason));
            }
            _ => return Err(syntax()),
        }
    }
    let query = Query::whole(move |entry| {
        let mut names: Vec<Bytes> = match entry.map(|entry| &entry.value) {
            None => Vec::new(),
            Some(ValueView::Set(set)) => in_redis_order(set.names()).collect(),
            Some(ValueView::SortedSet(set)) => {
                let members = set.select(&MemberRange::ALL, is_descending, 0, usize::MAX);
                members.into_iter().map(|(name, _)| name).collect()
            }
            Some(ValueView::String(_) | ValueView::Hash(_)) => return Err(wrong_type()),
        };
        if !keeps_order {
            names.sort_unstable();
            if !is_alphabetic {
                if names.iter().any(|name| parse_lenient_score(name).is_none()) {
                    return Err(error("One or more scores can't be converted into double"));
                }
                // The sort is stable, so equal numbers stay in order of name.
                names.sort_by_cached_key(|name| parse_lenient_score(name));
            }
            if is_descending {
                names.reverse();
            }
        }
        Ok(Reply::Array(bulks(names.into_iter().skip(offset).take(limit))))
    });
    Ok(Plan::read(key, query))
}
