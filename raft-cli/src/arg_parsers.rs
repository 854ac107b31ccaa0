//! Parses arguments that several commands share: names, revisions, tokens, leases, durations and
//! ranges of keys.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use raft_kv_client::api::{KeyRange, LeaseId, Revision, TTL_MS_MAX, TTL_MS_MIN, Token};
use raft_kv_command_line::quoting::{quote, quote_option};
use time::OffsetDateTime;

use crate::failure::Failure;
use crate::output::{DisplayKey, print_note};
use crate::system;

/// Parses a key or the name of a lock. It must not be empty, because that is usually a mistake: the
/// variable of a script is not set.
pub(crate) fn non_empty_name_parser() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|name| {
        if name.is_empty() {
            Err("must not be empty")
        } else {
            Ok(name)
        }
    })
}

/// Parses an optional `--prefix`, whose absence means all keys. An empty prefix is rejected,
/// because it usually comes from an unset variable in a script.
pub(crate) fn optional_prefix_parser() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|prefix| {
        if prefix.is_empty() {
            Err("check that your variable is set; for all keys, leave out --prefix")
        } else {
            Ok(prefix)
        }
    })
}

/// Fails unless a prefix is empty or ends with a separator. With `app`, a command would also take
/// the keys of `app-dev/`, and the file `port` would become the key `appport`.
pub(crate) fn check_prefix_ends_with_separator(prefix: &[u8]) -> Result<(), Failure> {
    if prefix.last().is_none_or(u8::is_ascii_punctuation) {
        return Ok(());
    }

    let message = format!(
        "the prefix {} does not end with a separator",
        DisplayKey(prefix)
    );
    let option = prefix_option(&[prefix, b"/"].concat());
    Err(Failure::usage(message).hint(format!("use {option}")))
}

/// Parses a revision number, which must be at least 1.
pub(crate) fn parse_revision(text: &str) -> Result<Revision, &'static str> {
    match text.parse() {
        Ok(0) => Err("the first revision is 1, the empty store"),
        Ok(revision) => Ok(revision),
        Err(_) => Err("expected the number of a revision; `history` lists them"),
    }
}

/// The option that protects a write with a lock.
#[derive(Args, Debug)]
pub(crate) struct LockCondition {
    /// Fail unless the lock is still held with this fencing token; use
    /// $RAFT_LOCK_KEY:$RAFT_LOCK_TOKEN
    #[arg(long, value_name = "KEY:TOKEN", value_parser = lock_token_parser())]
    pub(crate) if_lock: Option<(Bytes, Token)>,
}

/// Parses KEY:TOKEN. The key may contain colons. The token must not be 0, because that would match
/// a key that does not exist.
fn lock_token_parser() -> impl TypedValueParser<Value = (Bytes, Token)> {
    OsStringValueParser::new().try_map(|text| {
        split_key_and_token(&text)
            .ok_or("expected KEY:TOKEN, such as jobs/1f:17; tokens start at 1")
    })
}

fn split_key_and_token(text: &OsStr) -> Option<(Bytes, Token)> {
    let mut parts = text.as_encoded_bytes().rsplitn(2, |&byte| byte == b':');
    let token = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    let key = parts.next().filter(|key| !key.is_empty())?;
    (token > 0).then(|| (Bytes::copy_from_slice(key), token))
}

/// Parses a lease id: hexadecimal digits, perhaps with leading zeros. The keys of locks and the
/// output of `etcdctl` use the same form.
pub(crate) fn parse_nonzero_lease_id(text: &str) -> Result<LeaseId, String> {
    match parse_lease_id(text) {
        Some(id) if id > 0 => Ok(id),
        _ => Err("expected a lease id, such as 1f: hexadecimal digits, not all 0".to_owned()),
    }
}

/// Like [`parse_nonzero_lease_id`], but accepts 0, which means no lease.
pub(crate) fn parse_lease_id(text: &str) -> Option<LeaseId> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    // Check the digits first, because `from_str_radix` also accepts a sign.
    if !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    LeaseId::from_str_radix(digits, 16).ok()
}

/// Formats the id of a lease so that it can be used as an argument.
pub(crate) fn format_lease_id(id: LeaseId) -> String {
    format!("{id:x}")
}

/// Parses a duration that is longer than zero.
pub(crate) fn parse_nonzero_duration(text: &str) -> Result<Duration, String> {
    let time = raft_kv_command_line::duration::parse(text)?;
    if time.is_zero() {
        return Err("must be longer than zero".to_owned());
    }
    // Reject durations above the maximum lease TTL, because any duration may become a TTL.
    if time > Duration::from_millis(TTL_MS_MAX) {
        return Err(format!("must be at most {}d", TTL_MS_MAX / 86_400_000));
    }
    Ok(time)
}

/// Parses the time to live of a lease. As in `etcdctl`, a number without a unit means seconds.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = match text.parse::<u64>() {
        Ok(seconds) => parse_nonzero_duration(&format!("{seconds}s"))?,
        Err(_) => parse_nonzero_duration(text)?,
    };
    if ttl.as_millis() < u128::from(TTL_MS_MIN) {
        return Err(format!("must be at least {}s", TTL_MS_MIN / 1000));
    }
    Ok(ttl)
}

/// Formats a time as in RFC 3339, to the second.
pub(crate) fn format_time(time: OffsetDateTime) -> String {
    let (hour, minute, second) = time.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}Z", time.date())
}

/// Returns the key range from `from` up to `to`, exclusive, or without an end if `to` is `None`.
/// Fails if the range is empty.
pub(crate) fn key_range(from: Bytes, to: Option<Bytes>) -> Result<KeyRange, Failure> {
    match &to {
        Some(to) if *to <= from => {
            let from = DisplayKey(&from);
            let to = DisplayKey(to);
            Err(Failure::usage(format!(
                "there are no keys from {from} up to {to}: the end must be after the start"
            )))
        }
        _ => Ok(KeyRange::Range(from, to)),
    }
}

/// Returns a hint to use `--prefix`, for a key that matched nothing and looks like a wildcard or a
/// folder.
pub(crate) fn no_match_hint(keys: &KeyRange) -> Option<String> {
    let (KeyRange::Key(name) | KeyRange::Prefix(name)) = keys else {
        return None;
    };
    let name = str::from_utf8(name).ok()?;

    if name.starts_with('*') {
        Some("* is not a wildcard".to_owned())
    } else if let Some((start, _)) = name.split_once('*') {
        Some(format!("* is not a wildcard; {}", prefix_hint(start)))
    } else if name.ends_with('/') && matches!(keys, KeyRange::Key(_)) {
        Some(format!("this is one key; {}", prefix_hint(name)))
    } else {
        None
    }
}

/// Prints the [hint](no_match_hint) for keys that were not found, if there is one.
pub(crate) fn print_no_match_hint(keys: &KeyRange) {
    if let Some(hint) = no_match_hint(keys) {
        print_note(hint);
    }
}

/// Formats the option `--prefix` with a quoted value, for a suggested command.
pub(crate) fn prefix_option(prefix: &[u8]) -> String {
    quote_option("--prefix", system::os_string(prefix.to_vec()))
}

/// Returns a hint that says how to select all keys with `prefix`.
pub(crate) fn prefix_hint(prefix: impl AsRef<[u8]>) -> String {
    let option = prefix_option(prefix.as_ref());
    let prefix = quote(system::os_string(prefix.as_ref().to_vec()));
    format!("for all keys that start with {prefix}, use {option}")
}

/// Whether the command line ends with `--`. That usually means that a script's variable for the
/// command is unset.
pub(crate) fn args_end_with_double_hyphen() -> bool {
    std::env::args_os()
        .next_back()
        .is_some_and(|last| last == "--")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn lock_argument_is_split_into_key_and_token() {
        use std::os::unix::ffi::OsStrExt;

        let split = |text: &[u8]| split_key_and_token(OsStr::from_bytes(text));
        assert_eq!(split(b"a:b:7"), Some(("a:b".into(), 7)));
        let key = Bytes::from_static(b"\xff/1f");
        assert_eq!(split(b"\xff/1f:7"), Some((key, 7)));
        for bad in ["", "a", "a:", ":7", "a:x", "a:-1", "a:0"] {
            assert_eq!(split(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn lease_id_is_parsed_in_every_printed_form() {
        for text in ["1f", "0x1f", "1F", "000000000000001f"] {
            assert_eq!(parse_nonzero_lease_id(text), Ok(31), "{text}");
        }
        assert_eq!(
            parse_nonzero_lease_id(&format_lease_id(u64::MAX)),
            Ok(u64::MAX)
        );
        for bad in [
            "",
            "0",
            "0x",
            "+1f",
            "-1",
            "1g",
            "l/1f",
            "10000000000000000",
        ] {
            assert!(parse_nonzero_lease_id(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn duration_needs_a_unit_and_must_be_in_range() {
        assert_eq!(
            parse_nonzero_duration("500ms"),
            Ok(Duration::from_millis(500))
        );
        assert_eq!(parse_nonzero_duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(parse_nonzero_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_nonzero_duration("1h"), Ok(Duration::from_secs(3600)));
        assert_eq!(
            parse_nonzero_duration("366d"),
            parse_nonzero_duration("8784h")
        );
        for bad in [
            "",
            "5",
            "s",
            "-1s",
            "0s",
            "99999999999h",
            "367d",
            "18446744073709551616ms",
            "9000h5",
        ] {
            assert!(parse_nonzero_duration(bad).is_err(), "{bad}");
        }
    }
}
