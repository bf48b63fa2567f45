/** The HTTP messages exchanged between nodes. */
import type { Member } from './config.ts'
import type { Entry, Place } from './entry.ts'
import { send } from './request.ts'

export interface Append {
  cluster: string
  members: Member[]
  term: number
  leader: number
  previous: Place
  entries: Entry[]
  commit: number
  paused: boolean
  /** The index of the last archived entry. Nodes do not need to keep segments up to it. */
  archived: number
}
export interface Appended {
  term: number
  ok: boolean
  last: number
}
export interface Vote {
  cluster: string
  term: number
  candidate: number
  last: Place
}
export interface Voted {
  term: number
  granted: boolean
}
export interface Standing {
  id: number
  cluster: string | null
  last: Place
  /** The leader known to this node, or null if it has not heard from a leader recently. */
  leader: number | null
}

/** Returns undefined if the node does not answer or returns an error. */
export async function ask<T>(member: Member, path: string, body: unknown, timeoutMs: number): Promise<T | undefined> {
  try {
    const text = body === undefined || typeof body === 'string' ? body : JSON.stringify(body)
    const reply = await send(
      `http://${member.addr}${path}`,
      text === undefined ? 'GET' : 'POST',
      text,
      AbortSignal.timeout(timeoutMs),
    )
    return reply.ok ? (JSON.parse(reply.text) as T) : undefined
  } catch {
    return undefined
  }
}

/** Orders Raft log positions by term, then by index. */
export function compareLogs(a: Place, b: Place): number {
  return a.term - b.term || a.index - b.index
}
