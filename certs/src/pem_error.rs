//! Messages for the errors of the PEM parser.

use rustls_pki_types::pem;

const CUT_BEFORE_END: &str = "it is cut off before its END line";
const CUT_IN_BEGIN: &str = "it is cut off in a BEGIN line, or has lost its line breaks";

/// Describes an error of the PEM parser, whose own messages list bytes of the file, which may be those of a key.
#[must_use]
pub fn describe_pem_error(error: &pem::Error) -> String {
    const LABEL_BYTES_MAX: usize = 64;
    // Without line breaks, the parser takes the whole text for a label.
    if matches!(error, pem::Error::MissingSectionEnd { end_marker } if end_marker.len() <= LABEL_BYTES_MAX)
    {
        CUT_BEFORE_END.to_owned()
    } else if let pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } =
        error
    {
        CUT_IN_BEGIN.to_owned()
    } else {
        error.to_string()
    }
}
