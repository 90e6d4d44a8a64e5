//! The threads that links live on.
//!
//! All work for a link, such as its encryption, is done on one thread. A program with several threads spreads its links over them: a
//! new one goes to the thread that has the fewest.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::link::LinkEvent;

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
    links: Arc<AtomicUsize>,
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
        let emptiest = self.all.iter().min_by_key(|home| home.links.load(Ordering::Relaxed));
        let Home { runtime, events, links } =
            emptiest.unwrap_or_else(|| unreachable!("links live somewhere"));
        links.fetch_add(1, Ordering::Relaxed);
        let place = Arc::new(Place(Arc::clone(links)));
        (runtime.clone(), Observer { events: events.clone(), began: self.began, _place: place })
    }
}

/// Who hears of a link.
#[derive(Clone, Debug)]
pub(crate) struct Observer {
    pub(crate) events: mpsc::Sender<LinkEvent>,
    pub(crate) began: Instant,
    /// Held until the link has ended.
    _place: Arc<Place>,
}

#[derive(Debug)]
struct Place(Arc<AtomicUsize>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
