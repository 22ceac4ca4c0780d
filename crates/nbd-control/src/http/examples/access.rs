//! The examples for invitations, tokens, certificates and quotas.

use nbd_api::ProcessKind;
use nbd_api::access::*;
use nbd_api::enrolment::*;
use nbd_api::project::{ProjectUse, UpdateProject};

use super::{Example, example, page, timestamp};

const CA: &str = "5e1f0c3a";
const SERIAL: &str = "4f6c2d1e9a8b7c6d5e4f3a2b1c0d9e8f";

fn pem(label: &str) -> String {
    format!("-----BEGIN {label}-----\n...\n-----END {label}-----\n")
}

pub(super) fn examples() -> Vec<Example> {
    let (time, name, role) = (timestamp().unwrap_or_default(), "web".to_owned(), TokenRole::Admin);
    let certificates = vec![IssuedCertificate {
        name: name.clone(),
        role: "client".into(),
        project: None,
        machine: None,
        serial: SERIAL.into(),
        hosts: Vec::new(),
        ca: CA.into(),
        issued_at: time,
        expires_at: time,
        revoked_at: Some(time),
        superseded: false,
    }];
    let cas = vec![TrustedCa { id: CA.into(), expires_at: time, signs: true }];
    let all = Certificates { cas, certificates: certificates.clone() };
    let silent = vec![ProcessName { kind: ProcessKind::Control, name: "c".into() }];
    let spread = Revoked { certificates: Vec::new(), unconfirmed: Vec::new(), silent };
    let project = ProjectUse {
        name: "shop".into(),
        quota: Some(500 << 30),
        max_volumes: Some(100),
        provisioned: 120 << 30,
        volumes: 6,
        used: 41 << 30,
    };
    let limits =
        UpdateProject { quota: Some(project.quota), max_volumes: Some(project.max_volumes) };
    let mut examples = vec![
        example("updateProject").with("name", "shop").sends(&limits).gets(&project),
        example("listProjects").gets(&page(project)),
        example("createToken")
            .sends(&CreateToken { name: name.clone(), role, project: None })
            .gets(&NewToken { name: name.clone(), token: Secret("...".into()) }),
        example("listTokens").gets(&page(ListedToken {
            name,
            role,
            project: None,
            created_at: time,
        })),
        example("deleteToken").with("name", "web").gets(&spread),
        example("listCertificates").gets(&all),
        example("revokeCertificates").with("name", "web").gets(&Revoked { certificates, ..spread }),
        example("adoptCa").sends(&AdoptCa { digest: SERIAL.repeat(2) }).gets(&all),
        example("rotateCa")
            .sends(&RotateCa { from: CA.into(), force: None })
            .gets(&Rotation { step: RotationStep::Clients, missing: vec!["client web".into()] }),
        example("getCaKeys").gets(&CaKeys { keys: vec![Secret("...".into())] }),
        example("getControlProcess").gets(&ControlProcess {
            version: "0.2.0".into(),
            instance: CA.repeat(2),
            map_version: 42,
            revocation_number: 3,
            serial: SERIAL.into(),
            has_ca_keys: true,
            store_error: None,
        }),
    ];
    examples.extend(enrolment());
    examples
}

fn enrolment() -> [Example; 5] {
    let (kind, id) = (InvitationKind::Machine, "9c1d4e7a2b60");
    let (expires, certificates) = (timestamp().unwrap_or_default(), vec![pem("CERTIFICATE")]);
    let wish = CreateInvitation {
        kind,
        name: None,
        project: None,
        seconds: Some(3600),
        uses: Some(8),
        replace: false,
    };
    let open = Invitation {
        id: id.into(),
        kind,
        name: None,
        project: None,
        expires,
        uses_left: 8,
        replace: false,
    };
    let request = Enrol {
        secret: Secret("...".into()),
        requests: vec![pem("CERTIFICATE REQUEST")],
        machine: None,
    };
    let enrolled = Enrolled {
        cluster: "prod".into(),
        name: "web".into(),
        project: None,
        certificates: certificates.clone(),
        trust: Trust { ca_certificates: pem("CERTIFICATE"), revocation_lists: pem("X509 CRL") },
        api: vec!["10.0.0.1:8090".into()],
        nbd: vec!["10.0.0.1:10809".into()],
        token: None,
        machine: None,
    };
    [
        example("createInvitation").sends(&wish).gets(&NewInvitation {
            id: id.into(),
            token: Secret("cb1-...".into()),
            expires,
        }),
        example("listInvitations").gets(&page(open)),
        example("deleteInvitation").with("id", id),
        example("getCa").gets(&PublicCa { certificates, time: expires }),
        example("enrol").sends(&request).gets(&enrolled),
    ]
}
