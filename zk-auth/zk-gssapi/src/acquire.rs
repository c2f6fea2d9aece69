//! The foreign calls.

use std::ffi::{CStr, CString};
use std::ptr::null_mut;

use libgssapi::credential::{Cred, CredUsage};
use libgssapi::error::{Error, MajorFlags};
use libgssapi::oid::{GSS_MECH_KRB5, GSS_NT_KRB5_PRINCIPAL};
use libgssapi_sys as sys;

/// Acquires Kerberos credentials for `principal`, or for the default principal.
///
/// `store` holds credential store options, such as `keytab`, `client_keytab` and `ccache`. The call
/// blocks while it reads files and contacts the KDC.
///
/// # Errors
///
/// Returns the library's status codes.
pub fn acquire_from(
    principal: Option<&str>,
    usage: CredUsage,
    store: &[(&CStr, CString)],
) -> Result<Cred, Error> {
    let oid = |bytes: &'static [u8]| sys::gss_OID_desc {
        length: bytes.len() as _,
        elements: bytes.as_ptr().cast_mut().cast(),
    };
    let (mut name_type, mut mechanism) = (oid(&GSS_NT_KRB5_PRINCIPAL), oid(&GSS_MECH_KRB5));
    let (mut minor, mut name, mut cred) = (0, null_mut(), null_mut());
    if let Some(principal) = principal {
        let mut text = sys::gss_buffer_desc {
            length: principal.len() as _,
            value: principal.as_ptr().cast_mut().cast(),
        };
        // SAFETY: every pointer is valid for the call, which only reads `text` and `name_type`.
        let major =
            unsafe { sys::gss_import_name(&mut minor, &mut text, &mut name_type, &mut name) };
        check(major, minor)?;
    }
    let elements = store
        .iter()
        .map(|(key, value)| sys::gss_key_value_element_desc {
            key: key.as_ptr(),
            value: value.as_ptr(),
        });
    let mut elements: Vec<_> = elements.collect();
    let options = sys::gss_key_value_set_desc {
        count: elements.len() as _,
        elements: elements.as_mut_ptr(),
    };
    let mut mechanisms = sys::gss_OID_set_desc {
        count: 1,
        elements: &mut mechanism,
    };
    let usage = match usage {
        CredUsage::Both => sys::GSS_C_BOTH,
        CredUsage::Initiate => sys::GSS_C_INITIATE,
        CredUsage::Accept => sys::GSS_C_ACCEPT,
    };
    // SAFETY: `name` is null or was imported above. `options` and `mechanisms` point to data that
    // outlives the call, which copies what it keeps. The last two outputs are optional.
    let major = unsafe {
        sys::gss_acquire_cred_from(
            &mut minor,
            name,
            sys::_GSS_C_INDEFINITE,
            &mut mechanisms,
            usage as _,
            &options,
            &mut cred,
            null_mut(),
            null_mut(),
        )
    };
    // SAFETY: `name` is null or owned by this function, and is not used again.
    unsafe { sys::gss_release_name(&mut 0, &mut name) };
    // SAFETY: on success the call returned a new handle, which nothing else owns.
    check(major, minor).map(|()| unsafe { Cred::from_c(cred) })
}

fn check(major: u32, minor: u32) -> Result<(), Error> {
    let error = Error {
        major: MajorFlags::from_bits_retain(major),
        minor,
    };
    (major == sys::GSS_S_COMPLETE).then_some(()).ok_or(error)
}
