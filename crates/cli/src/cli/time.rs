//! How people write times: `500ms`, `90s`, `2h`, `30d`.

use std::time::{Duration, SystemTime};

use gramme_config::time::seconds;

/// A time that is longer than nothing.
pub(crate) fn time(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if !time.is_zero() => Ok(time),
        Ok(_) => Err("expected a time longer than 0s".to_owned()),
        Err(error) => Err(format!("expected a time such as 90s, 2h or 30d: {error}")),
    }
}

/// A timeout for a node, in milliseconds.
pub(crate) fn timeout(text: &str) -> Result<u32, String> {
    let millis = u32::try_from(time(text)?.as_millis()).ok().filter(|millis| (1..=600_000).contains(millis));
    millis.ok_or_else(|| "expected from 1ms to 10m".to_owned())
}

/// When a value expires, as a node understands it.
pub(crate) fn expiry(text: &str) -> Result<String, String> {
    if let Ok(time) = time(text) {
        return Ok(seconds(time).to_string());
    }
    let is_instant = |text| {
        let date = humantime::parse_rfc3339(text).ok().or_else(|| httpdate::parse_http_date(text).ok());
        date.is_some_and(|date| date > SystemTime::UNIX_EPOCH)
    };
    match text == "never" || is_instant(text) {
        true => Ok(text.to_owned()),
        false => {
            Err("expected a time such as 2h, an instant such as 2030-01-31T12:00:00Z, or never".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_times_are_written_alike() {
        assert_eq!(time("2h").map(seconds), Ok(7_200));
        for wrong in ["90", "0s", "soon", "-1s", ""] {
            assert!(time(wrong).is_err() && timeout(wrong).is_err() && expiry(wrong).is_err(), "{wrong}");
        }
        assert_eq!((timeout("5s"), timeout("11m").is_err()), (Ok(5_000), true));
        assert_eq!(expiry("90s").as_deref(), Ok("90"));
        for whole in ["never", "2030-01-31T12:00:00Z", "Thu, 31 Jan 2030 12:00:00 GMT"] {
            assert_eq!(expiry(whole).as_deref(), Ok(whole));
        }
    }
}
