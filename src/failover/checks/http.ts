import { get as getPlain } from 'node:http'
import { get as getSecure } from 'node:https'
import { messageOf } from '../../core/errors.ts'
import type { ProbeOutcome } from './index.ts'

/** Sends one GET request and compares the status code. Redirects are not followed. */
export async function checkHttp({ http, status }: { http: string; status: number }, signal: AbortSignal): Promise<ProbeOutcome> {
  try {
    const found = await requestStatus(http, signal)
    return { ok: found === status, detail: `status ${found}${found === status ? '' : `, wanted ${status}`}` }
  } catch (error) {
    return { ok: false, detail: messageOf(error) || (error as NodeJS.ErrnoException).code || 'no connection' }
  }
}

// `fetch` is not used, because it reuses connections, and a connection from before the DNS change still leads to the old site.
function requestStatus(url: string, signal: AbortSignal): Promise<number> {
  const get = url.startsWith('https:') ? getSecure : getPlain
  return new Promise((resolve, reject) => {
    const request = get(url, { agent: false, signal }, (reply) => {
      resolve(reply.statusCode ?? 0)
      reply.on('error', () => {})
      request.destroy()
    })
    request.on('error', reject)
  })
}
