//! Asks a node for the names of all, and finds the nodes that a change names.

use std::time::{Duration, Instant};

use gramme_admin::names::Names;
use gramme_admin::ring_change::Change;

use crate::commands::http_client::Remote;

/// How long to ask again for a name that is not known.
const HEARD_WITHIN: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(200);

pub(crate) fn ask(remote: &Remote) -> anyhow::Result<Names> {
    Ok(Names::of(&serde_json::from_slice(&remote.admin("GET", "/admin/status")?)?))
}

/// The same change with ids in place of names. A node that has just been started may not be known by its name yet.
pub(crate) fn resolve(names: &mut Names, remote: &Remote, change: &Change) -> anyhow::Result<Change> {
    let began = Instant::now();
    loop {
        let mut resolved = change.clone();
        let found = resolved.nodes().into_iter().try_for_each(|node| {
            *node = names.id(node)?;
            anyhow::Ok(())
        });
        match found {
            Err(_) if began.elapsed() < HEARD_WITHIN => std::thread::sleep(PAUSE),
            found => return found.map(|()| resolved),
        }
        *names = ask(remote)?;
    }
}
