//! The database images that this node offers to other members. The node creates an image on
//! request, and drops it when no member has asked for it for a while. So no image exists while all
//! members are up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_core::ClusterId;

use super::{Context, JobKind};
use crate::Image;
use crate::image_transfer::{ObjectName, Offer, OfferResponse};
use crate::manifest::Manifest;
use crate::records::AppliedPosition;
use crate::revocable_handle::Revocable;

/// How long an image is kept without a request, in election timeouts.
const IMAGE_IDLE_TIMEOUTS: u64 = 10;
/// The maximum number of images that are offered at a time. A member that needs a newer image
/// waits.
const OFFERED_IMAGES_MAX: usize = 2;

/// An image that is offered to other members, with its manifest.
pub(crate) struct OfferedImage {
    pub(crate) offer: Offer,
    pub(crate) manifest: Manifest,
    pub(crate) image: Revocable<Image>,
    /// Set when a block cannot be read, or has changed. The image is then dropped, because every
    /// transfer of it would fail.
    pub(crate) is_unreadable: AtomicBool,
}

/// An object that another member fetches: a response to its request for an offer, a manifest, or an
/// image.
pub struct Object(pub(crate) ObjectKind);

pub(crate) enum ObjectKind {
    OfferResponse(OfferResponse),
    Manifest(Arc<OfferedImage>),
    Blocks(Arc<OfferedImage>),
}

#[derive(Default)]
pub(super) struct ImageOffers {
    /// The offered images, oldest first, each with the tick of its last request.
    images: Vec<(Arc<OfferedImage>, u64)>,
    /// Whether a member has asked for a newer image than any that is offered.
    is_image_requested: bool,
    is_preparing: bool,
    /// The tick until which requests for a new image are rejected, after creating one has failed.
    rejects_until_ticks: u64,
}

impl ImageOffers {
    /// Looks up a requested object. Returns `None` if this node does not have it. `healthy` is the
    /// position of the database, if the database is healthy.
    pub(super) fn requested_object(
        &mut self,
        name: ObjectName,
        healthy: Option<AppliedPosition>,
        now: u64,
    ) -> Option<Object> {
        // Offer nothing until the database has a cluster id, which the receiver needs to verify the
        // image.
        let position = healthy.filter(|position| position.cluster != ClusterId::UNKNOWN)?;

        let readable = match name {
            ObjectName::Manifest(id) => ObjectKind::Manifest(
                self.find_and_renew_image(|offer| offer.manifest_hash == id, now)?,
            ),
            ObjectName::Blocks(id) => ObjectKind::Blocks(
                self.find_and_renew_image(|offer| offer.manifest_hash == id, now)?,
            ),
            ObjectName::Offer { needed_index } => {
                match self.find_and_renew_image(|offer| offer.applied_index >= needed_index, now) {
                    Some(offered) => ObjectKind::OfferResponse(OfferResponse::Ready(offered.offer)),
                    None if now < self.rejects_until_ticks => return None,
                    None if position.applied.index.0 < needed_index => {
                        ObjectKind::OfferResponse(OfferResponse::Behind(position.applied.index.0))
                    }
                    None => {
                        self.is_image_requested = true;
                        ObjectKind::OfferResponse(OfferResponse::Preparing)
                    }
                }
            }
        };
        Some(Object(readable))
    }

    /// Returns the newest image that matches the predicate, and resets its idle timer.
    fn find_and_renew_image(
        &mut self,
        is_match: impl Fn(&Offer) -> bool,
        now: u64,
    ) -> Option<Arc<OfferedImage>> {
        let mut images = self.images.iter_mut();
        let (offered, asked_at) = images.rfind(|(offered, _)| is_match(&offered.offer))?;
        *asked_at = now;
        Some(offered.clone())
    }

    pub(super) fn poll(&mut self, is_healthy: bool, context: &mut Context<'_>) {
        let now = context.ticks();
        let idle_max = context.election_timeouts_to_ticks(IMAGE_IDLE_TIMEOUTS);
        let should_drop = |(offered, asked_at): &mut (Arc<OfferedImage>, u64)| {
            !is_healthy
                || offered.is_unreadable.load(Ordering::Relaxed)
                || now >= *asked_at + idle_max
        };
        for (offered, _) in self.images.extract_if(.., should_drop) {
            JobKind::DropImage(offered).start(context);
        }

        // Clear the request even if no image can be created now, because the waiting member repeats
        // it.
        let is_image_requested = std::mem::take(&mut self.is_image_requested);
        if is_image_requested
            && is_healthy
            && !self.is_preparing
            && self.images.len() < OFFERED_IMAGES_MAX
        {
            self.is_preparing = true;
            JobKind::PrepareOffer.start(context);
        }
    }

    pub(super) fn on_offer_prepared(
        &mut self,
        offered: Option<Arc<OfferedImage>>,
        context: &Context<'_>,
    ) {
        self.is_preparing = false;
        self.is_image_requested = false;
        match offered {
            Some(offered) => self.images.push((offered, context.ticks())),
            None => {
                self.rejects_until_ticks =
                    context.ticks() + context.election_timeouts_to_ticks(IMAGE_IDLE_TIMEOUTS);
            }
        }
    }
}
