//! Parses and formats human-readable byte sizes.

/// Formats a size with a binary unit, such as `16.0 KiB` or `61.2 MiB`.
pub fn brief_bytes(bytes: u64) -> String {
    let (unit, name) = match bytes {
        0..0x400 => return format!("{bytes} bytes"),
        0x400..0x10_0000 => (1 << 10, "KiB"),
        0x10_0000..0x4000_0000 => (1 << 20, "MiB"),
        _ => (1 << 30, "GiB"),
    };
    format!("{:.1} {name}", bytes as f64 / f64::from(unit))
}

/// Parses a size in bytes: `67108864`, `64KiB`, `64MiB`, `1.5GiB`, or `1Gi` as in Kubernetes. The
/// case of the unit does not matter.
///
/// # Errors
/// The text is not a valid size, or the size is too large. The message says what was expected.
pub fn bytes(text: &str) -> Result<u64, String> {
    let invalid = || "expected a number of bytes or a size such as 64KiB, 64MiB or 1GiB".to_owned();
    let text = text.trim().to_lowercase();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);

    let unit_bytes: u32 = match unit.trim() {
        "" | "b" => return number.parse().map_err(|_| invalid()),
        "kib" | "ki" | "k" => 1 << 10,
        "mib" | "mi" | "m" => 1 << 20,
        "gib" | "gi" | "g" => 1 << 30,
        _ => return Err(invalid()),
    };

    let size = number.parse::<f64>().map_err(|_| invalid())? * f64::from(unit_bytes);
    if size < u64::MAX as f64 { Ok(size as u64) } else { Err("the size is too large".to_owned()) }
}
