//! The database images that this node offers to other members. The node creates an image on
//! request, and drops it when no member has asked for it for a while. So no image exists while all
//! members are up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_core::ClusterId;

use super::{Context, Work};
use crate::Image;
use crate::loan::Loan;
use crate::manifest::Manifest;
use crate::objects::{Answer, Name, Offer};
use crate::records::Position;

/// How long an image is kept without a request, in election timeouts.
const IDLE_TIMEOUTS: u64 = 10;
/// The maximum number of images that are offered at a time. A member that needs a newer image
/// waits.
const IMAGES_MAX: usize = 2;

/// An image that is offered to other members, with its manifest.
pub(crate) struct Offered {
    pub(crate) offer: Offer,
    pub(crate) manifest: Manifest,
    pub(crate) image: Loan<Image>,
    /// Set when a block cannot be read, or has changed. The image is then dropped, because every
    /// transfer of it would fail.
    pub(crate) is_spoiled: AtomicBool,
}

/// An object that another member fetches: a response to its request for an offer, a manifest, or an
/// image.
pub struct Object(pub(crate) Readable);

pub(crate) enum Readable {
    Answer(Answer),
    Manifest(Arc<Offered>),
    Blocks(Arc<Offered>),
}

#[derive(Default)]
pub(super) struct Offers {
    /// The offered images, oldest first, each with the tick of its last request.
    images: Vec<(Arc<Offered>, u64)>,
    /// Whether a member has asked for a newer image than any that is offered.
    is_wanted: bool,
    is_preparing: bool,
    /// The tick until which requests for a new image are rejected, after creating one has failed.
    refuses_until: u64,
}

impl Offers {
    /// Looks up a requested object. Returns `None` if this node does not have it. `healthy` is the
    /// position of the database, if the database is healthy.
    pub(super) fn object(
        &mut self,
        name: Name,
        healthy: Option<Position>,
        now: u64,
    ) -> Option<Object> {
        // Only a database that names its cluster can be verified by the receiver.
        let position = healthy.filter(|position| position.cluster != ClusterId::UNKNOWN)?;

        let readable = match name {
            Name::Manifest(id) => Readable::Manifest(self.find(|offer| offer.id == id, now)?),
            Name::Blocks(id) => Readable::Blocks(self.find(|offer| offer.id == id, now)?),
            Name::Offer { needed } => match self.find(|offer| offer.applied >= needed, now) {
                Some(offered) => Readable::Answer(Answer::Ready(offered.offer)),
                None if now < self.refuses_until => return None,
                None if position.applied.index.0 < needed => {
                    Readable::Answer(Answer::Behind(position.applied.index.0))
                }
                None => {
                    self.is_wanted = true;
                    Readable::Answer(Answer::Preparing)
                }
            },
        };
        Some(Object(readable))
    }

    /// Returns the newest image that matches the predicate, and resets its idle timer.
    fn find(&mut self, fits: impl Fn(&Offer) -> bool, now: u64) -> Option<Arc<Offered>> {
        let mut images = self.images.iter_mut();
        let (offered, asked_at) = images.rfind(|(offered, _)| fits(&offered.offer))?;
        *asked_at = now;
        Some(offered.clone())
    }

    pub(super) fn poll(&mut self, is_healthy: bool, context: &mut Context<'_>) {
        let now = context.ticks();
        let idle_max = context.timeouts(IDLE_TIMEOUTS);
        let has_ended = |(offered, asked_at): &mut (Arc<Offered>, u64)| {
            !is_healthy || offered.is_spoiled.load(Ordering::Relaxed) || now >= *asked_at + idle_max
        };
        for (offered, _) in self.images.extract_if(.., has_ended) {
            Work::Forget(offered).start(context);
        }

        // A member that has to wait asks again.
        let is_wanted = std::mem::take(&mut self.is_wanted);
        if is_wanted && is_healthy && !self.is_preparing && self.images.len() < IMAGES_MAX {
            self.is_preparing = true;
            Work::Offer.start(context);
        }
    }

    pub(super) fn on_offered(&mut self, offered: Option<Arc<Offered>>, context: &Context<'_>) {
        self.is_preparing = false;
        self.is_wanted = false;
        match offered {
            Some(offered) => self.images.push((offered, context.ticks())),
            None => self.refuses_until = context.ticks() + context.timeouts(IDLE_TIMEOUTS),
        }
    }
}
