//! `PFCOUNT` and `PFMERGE`. A HyperLogLog is a string, so both accept strings that were copied from Redis.

use gramme_object::{Command, HyperLogLog};
use gramme_resp::Reply;

use crate::args::Args;
use crate::derived::{Derived, Effect, Sources};
use crate::error::{Outcome, from_command_error};
use crate::strings::string_of;

fn unite(entries: Sources<'_>) -> Outcome<HyperLogLog> {
    let mut all = HyperLogLog::default();
    for entry in entries {
        if let Some(string) = string_of(*entry)? {
            all.merge(&HyperLogLog::decode(&string).map_err(from_command_error)?);
        }
    }
    Ok(all)
}

pub(crate) fn pfcount(args: &mut Args<'_>) -> Outcome<Derived> {
    let sources = args.keys(args.arguments.len())?;
    Derived::new(args, None, sources, |entries| Ok(Reply::Integer(unite(entries)?.count()).into()))
}

pub(crate) fn pfmerge(args: &mut Args<'_>) -> Outcome<Derived> {
    let destination = args.key()?;
    let mut sources = args.keys(args.arguments.len())?;
    // The write adds to the destination, so it need not be read.
    sources.retain(|source| *source != destination);
    Derived::new(args, Some(destination), sources, |entries| {
        Ok(Effect::new(vec![Command::MergeHyperLogLog(unite(entries)?.encode().into())], Reply::OK))
    })
}
