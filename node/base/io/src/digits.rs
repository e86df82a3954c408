//! Writes numbers and addresses like `Display`, which takes several times as long. For the text of each request.

use core::fmt::NumBuffer;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

pub fn push_number(text: &mut String, number: u64) {
    text.push_str(number.format_into(&mut NumBuffer::new()));
}

pub fn push_ip(text: &mut String, ip: IpAddr) {
    let IpAddr::V4(ip) = ip else {
        // Writing to a string cannot fail.
        let _ = write!(text, "{ip}");
        return;
    };
    for (index, octet) in ip.octets().into_iter().enumerate() {
        if index > 0 {
            text.push('.');
        }
        push_number(text, octet.into());
    }
}

pub fn push_address(text: &mut String, address: SocketAddr) {
    if address.is_ipv6() {
        let _ = write!(text, "{address}");
        return;
    }
    push_ip(text, address.ip());
    text.push(':');
    push_number(text, address.port().into());
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn the_text_is_that_of_display(number: u64, shift in 0..64, address: SocketAddr) {
            let (mut text, number) = (String::new(), number >> shift);
            push_number(&mut text, number);
            push_ip(&mut text, address.ip());
            push_address(&mut text, address);
            assert_eq!(text, format!("{number}{}{address}", address.ip()));
        }
    }
}
