//! `IntoValue`: what callers can pass as a value.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};

/// Bytes that can become a value. Borrowed bytes, such as a `&str`, are copied. An owned buffer,
/// such as a `String`, a `Vec<u8>` or [`Bytes`], is taken over without a copy.
pub trait IntoValue {
    /// Converts the bytes.
    fn into_value(self) -> Bytes;
}

impl<T: AsRef<[u8]> + ?Sized> IntoValue for &T {
    fn into_value(self) -> Bytes {
        Bytes::copy_from_slice(self.as_ref())
    }
}

impl<const N: usize> IntoValue for [u8; N] {
    fn into_value(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl IntoValue for Cow<'_, str> {
    fn into_value(self) -> Bytes {
        self.into_owned().into()
    }
}

macro_rules! take_over {
    ($($buffer:ty),*) => {$(
        impl IntoValue for $buffer {
            fn into_value(self) -> Bytes {
                self.into()
            }
        }
    )*};
}

take_over!(Bytes, BytesMut, String, Vec<u8>, Box<[u8]>);
