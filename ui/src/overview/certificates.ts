// Certificates that expire or cannot be issued: of TLS Secrets, of Ingresses and Gateways, and the cluster's own. Pure.

import type { Event } from "kubernetes-types/core/v1";
import { ROUTE_KINDS } from "../flow/routes";
import { age } from "../format";
import { lastSeen } from "../widgets/fields";
import { type Finding, since } from "./finding";
import { newestEvents } from "./infrastructure";

/** As `caravel doctor`: within 30 days and the last fifth of its lifetime, when any automatic renewal is overdue. */
const SOON_S = 30 * 86_400;
const LAST_PART = 5;
/** The controllers repeat such an event every 30 minutes while it holds. */
const REPEATED_MS = 35 * 60_000;
const CERTIFICATE_EVENT = /^(Certificate|InvalidCertificate|AcmeNotConfigured|HostNotOwned|WildcardNotSupported)/;
const FRONTENDS: Record<string, string> = {
  Ingress: ROUTE_KINDS.Ingress,
  Gateway: "gateways.gateway.networking.k8s.io",
};

/** Times are seconds since 1970. */
export interface Certificate {
  namespace: string;
  name: string;
  notBefore: number;
  notAfter: number;
}

export interface DoctorFinding {
  code: string;
  subject: string;
  message: string;
  remedy: string;
}

export function secretFindings(certificates: Certificate[], now: number): Finding[] {
  return certificates.flatMap(({ namespace, name, notBefore, notAfter }): Finding[] => {
    const left = notAfter - now / 1000;
    if (left >= Math.max(0, Math.min(SOON_S, (notAfter - notBefore) / LAST_PART))) return [];
    const about = { resource: "secrets", kind: "Secret", namespace, name };
    const [day, fix] = [
      new Date(1000 * notAfter).toISOString().slice(0, 10),
      { label: "Replace the certificate", to: about },
    ];
    if (left < 0)
      return [
        {
          tone: "bad",
          about,
          reason: "CertificateExpired",
          cause: `Its certificate expired ${age(1000 * notAfter, now)} ago, on ${day}.`,
          fix,
        },
      ];
    return [
      {
        tone: "warn",
        about,
        reason: "CertificateExpiring",
        cause: `Its certificate expires in ${age(now, 1000 * notAfter)}, on ${day}.`,
        fix,
      },
    ];
  });
}

/**
 * What the controllers last said of a frontend's certificates. `exists` tells by a UID whether the frontend still does.
 * A Secret that is in `certificates` is no longer missing, and has its own row if it has expired.
 */
export function frontendFindings(
  events: Event[],
  exists: (uid?: string) => boolean,
  certificates: Certificate[],
  now: number,
): Finding[] {
  const secrets = new Set(certificates.map((it) => `${it.namespace}/${it.name}`));
  const newest = newestEvents(events.filter((it) => CERTIFICATE_EVENT.test(it.reason ?? "")));
  return [...newest.values()].flatMap((event): Finding[] => {
    const {
      type,
      reason = "",
      message = "",
      involvedObject: { kind = "", namespace, name = "", uid },
    } = event;
    const secret = /^Secret (\S+): (?:it does not exist|the certificate expired)/.exec(message)?.[1];
    const isStale = reason === "InvalidCertificate" && since(lastSeen(event), now) > REPEATED_MS;
    if (type !== "Warning" || !exists(uid) || isStale || secrets.has(`${namespace}/${secret}`)) return [];
    const about = { resource: FRONTENDS[kind] ?? "", kind, namespace, name };
    const extent = `reported ${age(lastSeen(event), now)} ago`;
    return [{ tone: "warn", about, reason, extent, cause: message, fix: { label: "See the events", to: about } }];
  });
}

export function clusterFindings(findings: DoctorFinding[]): Finding[] {
  return findings
    .filter((it) => it.code === "certificate-ends")
    .map(({ subject, message, remedy }) => {
      const node = /^node (\S+)$/.exec(subject)?.[1];
      const about = node
        ? { resource: "nodes", kind: "Node", name: node }
        : { resource: "", kind: "Certificate", name: subject };
      const hasExpired = message.endsWith("has expired");
      return {
        tone: hasExpired ? "bad" : "warn",
        about,
        reason: hasExpired ? "CertificateExpired" : "CertificateExpiring",
        cause: `${message}; ${remedy}.`,
        fix: node ? { label: "Open the node", to: about } : undefined,
      };
    });
}
