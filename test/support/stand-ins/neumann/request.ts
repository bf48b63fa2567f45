/** An HTTP request by `node:http`. Loading `fetch` would double the CPU time of each short-lived process. */
import { request } from 'node:http'
import { text } from 'node:stream/consumers'

export interface Reply {
  ok: boolean
  status: number
  text: string
}

/** Follows redirects with the same method and body. Rejects if the connection fails or `signal` aborts. */
export function send(url: string, method: string, body?: string, signal?: AbortSignal): Promise<Reply> {
  return new Promise((resolve, reject) => {
    // A new connection each time: the server may close an idle one just as it is reused.
    const outgoing = request(url, { method, signal, agent: false }, (incoming) => {
      const { statusCode: status = 0, headers } = incoming
      const reply = (answer: string) =>
        headers.location
          ? send(headers.location, method, body, signal)
          : { ok: status >= 200 && status < 300, status, text: answer }
      text(incoming).then(reply).then(resolve, reject)
    })
    outgoing.on('error', reject).end(body)
  })
}
