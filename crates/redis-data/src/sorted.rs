//! Redis sorted set commands.
//!
//! Arguments are checked in the same order as in Redis, so that a command with several mistakes has the same error.

use bytes::Bytes;
use gramme_object::{
    Command, Key, MemberRange, NameBound, Score, ScoreBound, ScoreCondition, Selector, SortedSet, Value,
    ValueView, parse_integer,
};
use gramme_resp::Reply;

use crate::args::Args;
use crate::collections::{bulks, parse_sample, pop_count, scan_reply};
use crate::derived::Derived;
use crate::destination::Destination;
use crate::error::{Outcome, arity, error, not_a_float, not_an_integer, syntax, wrong_type};
use crate::plan::{Entry, Plan, Render, passthrough};
use crate::query::{Query, projection_of_selector};

/// The meaning of the two bounds of a range.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RangeBy {
    Rank,
    Score,
    Name,
}

impl RangeBy {
    fn parse(self, min: &Bytes, max: &Bytes) -> Outcome<MemberRange> {
        match self {
            Self::Rank => {
                let ranks = parse_integer(min).zip(parse_integer(max));
                ranks.map(|(start, stop)| MemberRange::Ranks { start, stop }).ok_or_else(not_an_integer)
            }
            Self::Score => {
                let range =
                    score_bound(min).zip(score_bound(max)).map(|(min, max)| MemberRange::Scores { min, max });
                range.ok_or_else(|| error("min or max is not a float"))
            }
            Self::Name => {
                let range =
                    name_bound(min).zip(name_bound(max)).map(|(min, max)| MemberRange::Names { min, max });
                range.ok_or_else(|| error("min or max not valid string range item"))
            }
        }
    }
}

/// Parses a score. Returns `None` for other text, and for a number that would round to zero or infinity.
pub(crate) fn parse_score(bytes: &[u8]) -> Option<Score> {
    let number: f64 = std::str::from_utf8(bytes).ok()?.parse().ok()?;
    let mut significand = bytes.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
    let is_out_of_range =
        (number.is_infinite() || number == 0.0) && significand.any(|byte| matches!(byte, b'1'..=b'9'));
    Score::new(number).filter(|_| !is_out_of_range)
}

/// Parses a number in a bound or for `SORT`, where Redis is more lenient than with scores.
pub(crate) fn parse_lenient_score(bytes: &[u8]) -> Option<Score> {
    match bytes {
        [] => Some(Score::default()),
        digits => Score::new(std::str::from_utf8(digits.trim_ascii_start()).ok()?.parse().ok()?),
    }
}

/// Parses a bound such as `5` or `(5`.
fn score_bound(bytes: &[u8]) -> Option<ScoreBound> {
    let exclusive = bytes.strip_prefix(b"(");
    let score = parse_lenient_score(exclusive.unwrap_or(bytes))?;
    Some(if exclusive.is_some() { ScoreBound::Excluded(score) } else { ScoreBound::Included(score) })
}

fn name_bound(bytes: &Bytes) -> Option<NameBound> {
    match &bytes[..] {
        [b'-'] => Some(NameBound::Lowest),
        [b'+'] => Some(NameBound::Highest),
        [b'[', ..] => Some(NameBound::Included(bytes.slice(1..))),
        [b'(', ..] => Some(NameBound::Excluded(bytes.slice(1..))),
        _ => None,
    }
}

pub(crate) fn score_reply(score: Option<Score>) -> Reply {
    score.map_or(Reply::Null, |score| Reply::double(score.get()))
}

/// Returns members and their scores as the reply of a command with `WITHSCORES`.
pub(crate) fn with_scores(members: Vec<(Bytes, Score)>) -> Reply {
    let pairs =
        members.into_iter().map(|(name, score)| (Reply::BulkString(name), Reply::double(score.get())));
    Reply::Pairs(pairs.collect())
}

pub(crate) fn members_reply(members: Vec<(Bytes, Score)>, has_scores: bool) -> Reply {
    if has_scores {
        with_scores(members)
    } else {
        Reply::Array(bulks(members.into_iter().map(|(name, _)| name)))
    }
}

fn read(key: Key, selector: Selector, render: impl Fn(&SortedSet) -> Reply + Send + 'static) -> Plan {
    Plan::read(key, Query::selected(selector, move |entry| with_set(entry, &render)))
}

/// Calls `compute` with the sorted set that a read has returned. An absent key is an empty set.
pub(crate) fn with_set<T>(entry: Option<&Entry>, compute: impl Fn(&SortedSet) -> T) -> Outcome<T> {
    match entry.map(|entry| &entry.value) {
        None => Ok(compute(&SortedSet::default())),
        Some(ValueView::SortedSet(set)) => Ok(compute(set)),
        Some(_) => Err(wrong_type()),
    }
}

/// Plans `ZADD`, or `ZINCRBY` if `is_increment` is set.
pub(crate) fn zadd(args: &mut Args<'_>, is_increment: bool) -> Outcome<Plan> {
    const OPTIONS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];
    let key = args.key()?;
    let mut given = [false, false, false, false, false, is_increment];
    let option =
        |word: &Bytes| OPTIONS.iter().position(|option| word.eq_ignore_ascii_case(option.as_bytes()));
    while let Some(index) = args.arguments.as_slice().first().and_then(option) {
        given[index] = true;
        args.arguments.next();
    }
    let [nx, xx, gt, lt, count_changed, incr] = given;
    let words = args.arguments.len();
    if words == 0 || !words.is_multiple_of(2) {
        return Err(syntax());
    }
    if nx && xx {
        return Err(error("XX and NX options at the same time are not compatible"));
    }
    if gt && lt || nx && (gt || lt) {
        return Err(error("GT, LT, and/or NX options at the same time are not compatible"));
    }
    if incr && words > 2 {
        return Err(error("INCR option supports a single increment-element pair"));
    }
    let condition =
        ScoreCondition { if_exists: (nx || xx).then_some(xx), if_greater: (gt || lt).then_some(gt) };
    let mut pair = || -> Outcome<(Bytes, Score)> {
        let score = parse_score(&args.bytes()?).ok_or_else(not_a_float)?;
        Ok((args.bytes()?, score))
    };
    let command = if incr {
        let (member, by) = pair()?;
        Command::IncrementScore { member, by, condition }
    } else {
        let members = (0..words / 2).map(|_| pair()).collect::<Outcome<_>>()?;
        Command::SetScores { members, condition, count_changed }
    };
    Ok(Plan::write(key, command, passthrough))
}

/// Plans `ZCOUNT` or `ZLEXCOUNT`.
pub(crate) fn zcount(args: &mut Args<'_>, by: RangeBy) -> Outcome<Plan> {
    let key = args.key()?;
    let range = by.parse(&args.bytes()?, &args.bytes()?)?;
    let selector = Selector::Range { range: range.clone(), is_reversed: false, offset: 0, limit: 0 };
    Ok(read(key, selector, move |set| set.count(&range).into()))
}

/// Plans `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` or `ZREMRANGEBYLEX`.
pub(crate) fn zremrange(args: &mut Args<'_>, by: RangeBy) -> Outcome<Plan> {
    let key = args.key()?;
    let range = by.parse(&args.bytes()?, &args.bytes()?)?;
    Ok(Plan::write(key, Command::RemoveScoreRange(range), passthrough))
}

/// Plans `ZRANK`, or `ZREVRANK` if `is_reversed` is set.
pub(crate) fn zrank(args: &mut Args<'_>, is_reversed: bool) -> Outcome<Plan> {
    let key = args.key()?;
    let member = args.bytes()?;
    let has_score = match args.word() {
        _ if args.arguments.len() > 0 => return Err(arity(args.name)),
        Some(word) if word.lower != "withscore" => return Err(syntax()),
        word => word.is_some(),
    };
    Ok(read(key, Selector::Rank(member.clone()), move |set| {
        let Some((rank, score)) = set.rank(&member) else {
            return if has_score { Reply::NullArray } else { Reply::Null };
        };
        let rank = Reply::from(if is_reversed { set.len() - 1 - rank } else { rank });
        if has_score { Reply::Array(vec![rank, Reply::double(score.get())]) } else { rank }
    }))
}

/// Plans `ZRANGE`, or one of its older forms, whose name fixes the type of range and whether it is reversed.
pub(crate) fn zrange(args: &mut Args<'_>, fixed: Option<(RangeBy, bool)>) -> Outcome<Plan> {
    let key = args.key()?;
    let selection = parse_selection(args, fixed)?;
    Ok(read(key, selection.selector(), move |set| {
        members_reply(selection.members(set), selection.has_scores)
    }))
}

pub(crate) fn zrangestore(args: &mut Args<'_>) -> Outcome<Derived> {
    let destination = args.key()?;
    let source = args.key()?;
    let selection = parse_selection(args, None)?;
    let stored = Destination::among(std::slice::from_ref(&source), &destination);
    let projection = projection_of_selector(selection.selector()).filter(|_| !stored.is_source());
    let mut derived = Derived::new(args, Some(destination), vec![source], move |entries| {
        let members = with_set(entries[0], |set| selection.members(set))?;
        Ok(stored.store(entries, members.len(), Value::SortedSet(members.into_iter().collect())))
    })?;
    derived.sources[0].projection = projection;
    Ok(derived)
}

/// The range and the options of `ZRANGE`.
struct Selection {
    range: MemberRange,
    is_reversed: bool,
    offset: usize,
    limit: usize,
    has_scores: bool,
}

impl Selection {
    fn members(&self, set: &SortedSet) -> Vec<(Bytes, Score)> {
        set.select(&self.range, self.is_reversed, self.offset, self.limit)
    }

    fn selector(&self) -> Selector {
        let Self { ref range, is_reversed, offset, limit, .. } = *self;
        Selector::Range { range: range.clone(), is_reversed, offset: offset as u64, limit: limit as u64 }
    }
}

fn parse_selection(args: &mut Args<'_>, fixed: Option<(RangeBy, bool)>) -> Outcome<Selection> {
    let first = args.bytes()?;
    let second = args.bytes()?;
    let (mut by, mut is_reversed) = fixed.unzip();
    let mut has_scores = false;
    let mut offset = 0;
    let mut limit = -1;
    while let Some(word) = args.word() {
        match &*word.lower {
            "withscores" if args.name != "zrangestore" => has_scores = true,
            "limit" if args.arguments.len() >= 2 => (offset, limit) = (args.integer()?, args.integer()?),
            "rev" if is_reversed.is_none() => is_reversed = Some(true),
            "byscore" if by.is_none() => by = Some(RangeBy::Score),
            "bylex" if by.is_none() => by = Some(RangeBy::Name),
            _ => return Err(syntax()),
        }
    }
    let by = by.unwrap_or(RangeBy::Rank);
    let is_reversed = is_reversed.unwrap_or(false);
    let range = match by {
        RangeBy::Rank if limit != -1 => {
            return Err(error(
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        RangeBy::Name if has_scores => {
            return Err(error("syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        RangeBy::Score | RangeBy::Name if is_reversed => by.parse(&second, &first)?,
        _ => by.parse(&first, &second)?,
    };
    // A negative offset skips all members, and a negative limit is no limit. Ranks ignore the offset.
    let [offset, limit] = [if by == RangeBy::Rank { 0 } else { offset }, limit]
        .map(|number: i64| usize::try_from(number).unwrap_or(usize::MAX));
    Ok(Selection { range, is_reversed, offset, limit, has_scores })
}

/// Plans `ZPOPMIN`, or `ZPOPMAX` if `is_highest` is set.
pub(crate) fn zpop(args: &mut Args<'_>, is_highest: bool) -> Outcome<Plan> {
    let key = args.key()?;
    let (count, render): (u64, Render) = match args.arguments.len() {
        // Without a count, the reply is flat in RESP3 too.
        0 => (1, |reply| match passthrough(reply) {
            Reply::Pairs(pairs) => Reply::Array(pairs.into_iter().flat_map(<[_; 2]>::from).collect()),
            other => other,
        }),
        1 => (pop_count(args)?, passthrough),
        _ => return Err(syntax()),
    };
    Ok(Plan::write(key, Command::PopScores { count, is_highest }, render))
}

pub(crate) fn zscan(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let pattern = args.scan()?.1.pattern;
    // A scan returns scores as strings in RESP3 too.
    let text = |score: Score| match Reply::double(score.get()) {
        Reply::Double(text) => Reply::bulk(text),
        other => other,
    };
    // Scores change, so their order gives no stable cursor, and a name does not fit in one.
    let render = move |set: &SortedSet| {
        let members = set.select(&MemberRange::ALL, false, 0, usize::MAX).into_iter();
        let matches = pattern.matcher();
        let members = members.filter(|(name, _)| matches(name));
        scan_reply(0, members.flat_map(|(name, score)| [Reply::BulkString(name), text(score)]).collect())
    };
    Ok(Plan::read(key, Query::whole(move |entry| with_set(entry, &render))))
}

pub(crate) fn zrandmember(args: &mut Args<'_>) -> Outcome<Plan> {
    let key = args.key()?;
    let (count, has_scores) = parse_sample(args, "withscores")?;
    let seed = args.session.next_sample_seed();
    Ok(read(key, Selector::Sample { count: count.unwrap_or(1), seed }, move |set| {
        let mut members = set.sample(count.unwrap_or(1), seed);
        match count {
            Some(_) => members_reply(members.collect(), has_scores),
            None => members.next().map(|(name, _)| name).into(),
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_parsed_as_in_redis() {
        for (text, number) in [("+.5", 0.5), ("0e9", 0.0), ("-Inf", f64::NEG_INFINITY), ("1e-310", 1e-310)] {
            assert_eq!(parse_score(text.as_bytes()), Score::new(number), "{text}");
        }
        for text in ["", " 1", "1 ", "nan", "1e400", "1e-400", "(1"] {
            assert_eq!(parse_score(text.as_bytes()), None, "{text}");
        }
        assert_eq!(score_bound(b"("), Some(ScoreBound::Excluded(Score::from(0))));
        assert_eq!(score_bound(b" 1"), Some(ScoreBound::Included(Score::from(1))));
    }
}
