//! The threads that links live on.
//!
//! All work for a link, such as its encryption, is done on one thread. A program with several threads spreads its links over them: a
//! new one goes to the thread that has the fewest.

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::connection::{LinkEvent, Observer};

/// Where an endpoint's links live, and who hears of them.
///
/// Made of a single sender, all links live in the present tokio runtime, in which this must be called.
#[derive(Clone, Debug)]
pub struct Homes {
    all: Arc<[Home]>,
    /// The beginning of all links' ticks. They come together, so a thread wakes up once for all.
    began: Instant,
}

#[derive(Debug)]
struct Home {
    runtime: Handle,
    events: mpsc::Sender<LinkEvent>,
    /// Each link here holds a reference.
    links: Arc<()>,
}

impl From<mpsc::Sender<LinkEvent>> for Homes {
    fn from(events: mpsc::Sender<LinkEvent>) -> Self {
        [(Handle::current(), events)].into_iter().collect()
    }
}

/// One thread each, with a current-thread runtime.
impl FromIterator<(Handle, mpsc::Sender<LinkEvent>)> for Homes {
    fn from_iter<I: IntoIterator<Item = (Handle, mpsc::Sender<LinkEvent>)>>(homes: I) -> Self {
        let home = |(runtime, events)| Home { runtime, events, links: Arc::default() };
        Self { all: homes.into_iter().map(home).collect(), began: Instant::now() }
    }
}

impl Homes {
    /// A place on the thread with the fewest links.
    pub(crate) fn take(&self) -> (Handle, Observer) {
        let emptiest = self.all.iter().min_by_key(|home| Arc::strong_count(&home.links));
        let Home { runtime, events, links } =
            emptiest.unwrap_or_else(|| unreachable!("links live somewhere"));
        let place = Arc::new(Arc::clone(links));
        (runtime.clone(), Observer { events: events.clone(), began: self.began, _place: place })
    }
}
