//! Random ids and secrets. They come from the operating system, except in a seeded test.

use std::io;

pub(crate) fn fill(bytes: &mut [u8]) -> io::Result<()> {
    if !zk_seed::is_active() {
        return getrandom::fill(bytes).map_err(io::Error::other);
    }
    for byte in bytes {
        let number = zk_seed::random().expect("this thread runs a seeded test");
        *byte = number.to_le_bytes()[0];
    }
    Ok(())
}

pub(crate) fn u64() -> io::Result<u64> {
    let mut bytes = [0; size_of::<u64>()];
    fill(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
