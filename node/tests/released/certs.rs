//! The released items of `certs`.

released!(use certs::{AUTHORITY_CERT_FILE, AUTHORITY_DAYS, AUTHORITY_KEY_FILE, BACKDATED_SECS, DAYS_MAX, LEAF_DAYS, PEM_BYTES_MAX, TrustedClusters, client_config, client_verifier, foreign_client_config, format_utc, inspect_file, inspect_pem, provider, proxy_dns_name, proxy_server_config, proxy_server_config_trusting, proxy_server_name, read_pem, system_time, write_new});
released!(enum certs::Access [Private, Public]);
released!(enum certs::AltNameError [InvalidDns { name }, Reserved { name }, TooMany { count }]);
released!(type certs::Authority [] create create_with load from_pem save cluster ca_pem not_after issue sign);
released!(enum certs::AuthorityError [File(_), Unusable { path, why }, KeyMismatch { key, cert }, NotValid { not_before, not_after }, AltName(_), Csr(_), OtherCluster { asked, own }, Generate { why }]);
released!(type certs::Credentials [] load from_pem from_pem_of check_time identity not_after authority_not_after chain has_authorities_of);
released!(enum certs::CredentialsError [File(_), NotPem { path, expected, why }, Identity { path, source }, BadCertificate { path, why }, BadKey { path, why }, BadAuthority { path, why }, KeyMismatch { key, cert }, OtherCluster { ca, ca_cluster, cert, identity }, WrongAuthority { cert, ca, cluster }, Expired { path, not_after, until }, NotYetValid { path, from, now }, NoClock]);
released!(type certs::Csr [] generate identity csr_pem key_pem save);
released!(enum certs::CsrError [AltName(_), NotACsr { why }, Identity(_), OtherName, Generate { why }]);
released!(enum certs::FileError [Missing { path }, Exists { path }, TooLarge { path }, Io { path, doing, source }]);
released!(type certs::ForeignAuthority [] from_pem cluster not_after is_same shares_key_with shares_key_with_own judge_client judge_server);
released!(enum certs::ForeignAuthorityError [File(_), OtherCluster { path, wanted, found }]);
released!(struct certs::Identity [{ cluster, kind, name }] from_certificate);
released!(enum certs::IdentityError [NotACertificate { why }, NoUri, SeveralUris { count }, NotAnIdentity { uri, why }]);
released!(enum certs::InspectError [File(_), InFile { path, source }, NotPem { why }, NotACertificate { why }, TooMany]);
released!(struct certs::Inspection [{ subject, uris, dns, ips, usages, issuer, not_before, not_after, serial, key, sha256 }] of valid_from valid_until days_left);
released!(enum certs::InvalidValidity [Days { days }, Span { not_before, not_after }, NoClock]);
released!(struct certs::Issued [{ identity, cert_pem, key_pem, validity }] save);
released!(enum certs::KeyKind [Ed25519, EcdsaP256]);
released!(enum certs::Kind [Proxy, Agent, User] ALL as_str);
released!(struct certs::NewFile [{ path, content, access }]);
released!(struct certs::Request [{ kind, name, dns, ips, validity, key }] new);
released!(struct certs::Signed [{ identity, cert_pem, validity, dns, ips }] save);
released!(enum certs::Subject [Identity(_), Authority(_), Stranger(_)]);
released!(enum certs::TlsError [Authority(_), Expired(_), Rustls(_)]);
released!(struct certs::UnknownKind [(_)]);
released!(type certs::Validity [] days starting between not_before not_after);
