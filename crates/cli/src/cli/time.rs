//! Parsers for durations such as `500ms` or `30d`, timeouts and expiry times.

use std::time::{Duration, SystemTime};

use gramme_config::time::{ceil_secs, unix_time};
use gramme_object::limits::MAX_EXPIRY_MS;

/// Parses a nonzero duration.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        Ok(_) => Err("expected a duration longer than 0s".to_owned()),
        Err(error) => Err(format!("expected a duration such as 90s, 2h or 30d: {error}")),
    }
}

/// Parses the time for which backups are kept.
///
/// Other backup tools read `m` as months, and `s` is easily typed for `d`. Either mistake would remove the whole history.
pub(crate) fn parse_retention(text: &str) -> Result<Duration, String> {
    let mut units = text.split(|character: char| !character.is_alphabetic());
    let has_short_unit = units.any(|unit| ["m", "s", "ms", "us", "ns"].contains(&unit));
    let duration = parse_duration(text).ok().filter(|_| !has_short_unit);
    duration.ok_or_else(|| {
        "use a unit that cannot be mistaken, as in 3months, 30d, 12h, 90min or 30sec".to_owned()
    })
}

/// Parses a request timeout from 1 ms to 10 minutes, and returns it in milliseconds.
pub(crate) fn parse_timeout(text: &str) -> Result<u32, String> {
    let millis =
        u32::try_from(parse_duration(text)?.as_millis()).ok().filter(|millis| (1..=600_000).contains(millis));
    millis.ok_or_else(|| "expected a duration from 1ms to 10m".to_owned())
}

/// Parses a time in the format of RFC 3339, and returns the duration since the Unix epoch.
pub(crate) fn parse_rfc3339(text: &str) -> Option<Duration> {
    let micros = chrono::DateTime::parse_from_rfc3339(text).ok()?.timestamp_micros();
    u64::try_from(micros).ok().map(Duration::from_micros)
}

/// The value of `--at`, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PastTime {
    Absolute(u64),
    /// A time that was given as a duration before now, and is later each time that the command runs.
    Relative(u64),
}

impl PastTime {
    pub(crate) const fn millis(self) -> u64 {
        let (Self::Absolute(millis) | Self::Relative(millis)) = self;
        millis
    }
}

/// Parses a time, or a duration before now.
pub(crate) fn parse_past_time(text: &str) -> Result<PastTime, String> {
    let ago = || unix_time().checked_sub(humantime::parse_duration(text).ok()?);
    let absolute = parse_rfc3339(text).map(|time| PastTime::Absolute(time.as_millis() as u64));
    let time = absolute.or_else(|| Some(PastTime::Relative(ago()?.as_millis() as u64)));
    time.ok_or_else(|| "expected a time such as 2030-01-31T12:00:00Z, or a duration such as 2h".to_owned())
}

/// Parses an expiry into the format of the `X-Gramme-Expires` header.
pub(crate) fn parse_expiry(text: &str) -> Result<String, String> {
    if let Ok(duration) = parse_duration(text) {
        return Ok(ceil_secs(duration).to_string());
    }
    // The header accepts no offset from UTC.
    if let Some(time) =
        parse_rfc3339(text).filter(|time| (1..=MAX_EXPIRY_MS.into()).contains(&time.as_millis()))
    {
        return Ok(humantime::format_rfc3339(SystemTime::UNIX_EPOCH + time).to_string());
    }
    match text == "never" || httpdate::parse_http_date(text).is_ok_and(|date| date > SystemTime::UNIX_EPOCH) {
        true => Ok(text.to_owned()),
        false => {
            Err("expected a duration such as 2h, a time such as 2030-01-31T12:00:00Z, or never".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_rejects_short_units() {
        for text in ["1m", "3 m", "1y6m", "30s", "3ms", "30"] {
            assert!(parse_retention(text).is_err(), "{text}");
        }
        for text in ["3months", "30d", "12h", "90min", "30sec"] {
            assert!(parse_retention(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn durations_timeouts_and_expiries_share_syntax() {
        assert_eq!(parse_duration("2h").map(ceil_secs), Ok(7_200));
        for invalid in ["90", "0s", "soon", "-1s", ""] {
            assert!(
                parse_duration(invalid).is_err()
                    && parse_timeout(invalid).is_err()
                    && parse_expiry(invalid).is_err(),
                "{invalid}"
            );
        }
        assert_eq!((parse_timeout("5s"), parse_timeout("11m").is_err()), (Ok(5_000), true));
        assert_eq!(parse_expiry("90s").as_deref(), Ok("90"));
        assert_eq!(parse_expiry("2030-01-31T13:00:00+01:00").as_deref(), Ok("2030-01-31T12:00:00Z"));
        for unchanged in ["never", "2030-01-31T12:00:00Z", "Thu, 31 Jan 2030 12:00:00 GMT"] {
            assert_eq!(parse_expiry(unchanged).as_deref(), Ok(unchanged));
        }
    }
}
