//! Helpers for the unit tests of the formats: sample images, manifests and hex encoding.

use std::io::Write;
use std::sync::Arc;

use crate::Image;
use crate::manifest::{FileEntry, Manifest};
use crate::revocable_handle::{Revocable, Revoker};

/// Formats bytes as lower-case hexadecimal digits.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) fn file_entry(name: &str, bytes: u64) -> FileEntry {
    let name = name.to_owned();
    FileEntry { name, bytes }
}

/// Creates an image from file names and contents. It is usable until the revoker is dropped.
pub(crate) fn image_of(files: &[(&str, &[u8])]) -> (Revoker, Revocable<Image>) {
    let mut image = Image::new();
    for (name, content) in files {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(content).unwrap();
        image = image.with_file(name, Arc::new(file), content.len() as u64);
    }

    let mut revoker = Revoker::default();
    let revocable = revoker.make_revocable(image);
    (revoker, revocable)
}

pub(crate) fn manifest_of(files: &[(&str, &[u8])]) -> Manifest {
    let (_revoker, image) = image_of(files);
    Manifest::from_image(&image, &|| false).unwrap()
}
