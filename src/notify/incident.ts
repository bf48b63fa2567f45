/** Derives incidents from the health verdict, failovers, runs and delivery failures. Performs no I/O. */
import type { IncidentKind, IncidentText } from '../contract/notify.ts'

/** A condition that operators or customers must be notified of. */
export interface Incident {
  /** A stable identifier of the topic and subject, such as `source/orders`. */
  id: string
  kind: IncidentKind
  /** A change of this value triggers an update message. */
  state: string
  title: string
  text: IncidentText
  customers?: true
  /** If set, the incident is reported once, and no message is sent when it ends. */
  once?: true
  /** The time when the incident ended (ISO 8601). The outcome is reported even if the start never was. */
  over?: string
  /** With `over`: reports the end only if the start was reported. */
  quiet?: true
}
