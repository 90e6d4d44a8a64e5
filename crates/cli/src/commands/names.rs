//! Asks a node for the names of all, and finds the nodes that a change names.

use std::time::{Duration, Instant};

use gramme_admin::names::NodeNames;
use gramme_admin::ring_change::Change;

use crate::commands::http_client::HttpClient;

/// How long to ask again for a name that is not known.
const NAME_RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn fetch(client: &HttpClient) -> anyhow::Result<NodeNames> {
    Ok(NodeNames::from_status(&client.status()?))
}

/// The same change with ids in place of names. A node that has just been started may not be known by its name yet.
pub(crate) fn resolve(names: &mut NodeNames, client: &HttpClient, change: &Change) -> anyhow::Result<Change> {
    let started_at = Instant::now();
    loop {
        let mut resolved = change.clone();
        let found = resolved.nodes().into_iter().try_for_each(|node| {
            *node = names.resolve_id(node)?;
            anyhow::Ok(())
        });
        match found {
            Err(_) if started_at.elapsed() < NAME_RESOLVE_TIMEOUT => std::thread::sleep(RETRY_INTERVAL),
            found => return found.map(|()| resolved),
        }
        *names = fetch(client)?;
    }
}
