//! `gramme keys`: prints the keys of a bucket.

use std::time::Duration;

use anyhow::Context;
use gramme_admin::sanitize::{encode_segment, escape_json, lines, printable_name};
use gramme_config::exit::{USAGE, exit_error};
use gramme_object::limits;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::cli::KeysArgs;
use crate::commands::get::write_stdout;
use crate::commands::key_path::check_read_bucket;
use crate::http_client::{HttpClient, HttpRequest};
use crate::logging;

#[derive(Deserialize)]
pub(super) struct Listing {
    pub(super) keys: Vec<String>,
}

#[derive(Deserialize)]
struct Page {
    items: Vec<Item>,
    next: Option<String>,
}

/// A key with its values, in a page of a key group or of an index.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Item {
    key: String,
    value: Option<String>,
    value_base64: Option<String>,
    siblings: Vec<Self>,
}

impl Item {
    /// Formats `label` as one line, or followed by each value if `has_values` is set.
    pub(super) fn lines(&self, label: &str, has_values: bool) -> String {
        if !has_values {
            return format!("{label}\n");
        }
        let value = |item: &Self| {
            item.value.clone().or_else(|| Some(format!("base64:{}", item.value_base64.as_ref()?)))
        };
        let values = std::iter::once(self).chain(&self.siblings).filter_map(value);
        values.map(|value| format!("{label}\t{}\n", escape_json(&value))).collect()
    }
}

pub(crate) fn run(args: &KeysArgs) -> anyhow::Result<()> {
    if args.bucket.is_empty() {
        return Err(exit_error(USAGE, "the bucket must not be empty"));
    }
    let client = HttpClient::new(&args.endpoint, Duration::from_millis(args.timeout.into()))?;
    check_read_bucket(&client, args.type_arg, &args.bucket)?;
    let prefix = encode_segment(args.prefix.as_bytes());
    let path = format!("{}/keys?prefix={prefix}&timeout={}", args.type_arg.path(&args.bucket), args.timeout);
    let count = if args.reverse || args.values || args.limit.is_some() || args.after.is_some() {
        print_pages(args, &client, &path)?
    } else {
        let Listing { keys } = get(&client, format!("{path}&keys=true"))?;
        write_stdout(lines(keys.iter().map(String::as_str)).as_bytes())?;
        keys.len()
    };
    if count == 0 {
        logging::print_stderr(&format!(
            "gramme: no matching keys in bucket '{}' of type {}",
            args.bucket,
            args.type_arg.of(&args.bucket)
        ));
    }
    Ok(())
}

/// Prints the keys of a key group page by page, and returns the number of keys printed.
fn print_pages(args: &KeysArgs, client: &HttpClient, path: &str) -> anyhow::Result<usize> {
    let max_keys = args.limit.unwrap_or(u32::MAX) as usize;
    let mut count = 0;
    let mut after = args.after.clone();
    loop {
        let from = after.map(|key| format!("&after={}", encode_segment(key.as_bytes())));
        let limit = (max_keys - count).min(limits::MAX_PAGE_KEYS as usize);
        let from = from.unwrap_or_default();
        let Page { items, next } =
            get(client, format!("{path}&reverse={}&limit={limit}{from}", args.reverse))?;
        let render = |item: &Item| item.lines(&printable_name(&item.key), args.values);
        write_stdout(items.iter().map(render).collect::<String>().as_bytes())?;
        count += items.len();
        after = next;
        match &after {
            Some(_) if count < max_keys => continue,
            Some(next) => logging::print_stderr(&format!(
                "gramme: more keys follow; continue with --after '{}'",
                printable_name(next).replace('\'', "%27")
            )),
            None => {}
        }
        return Ok(count);
    }
}

fn get<T: DeserializeOwned>(client: &HttpClient, path: String) -> anyhow::Result<T> {
    let response = client.send(&HttpRequest { method: "GET", path, ..HttpRequest::default() })?;
    if response.status != 200 {
        return Err(response.error());
    }
    serde_json::from_slice(&response.body).context("cannot parse the listing that the node sent")
}
