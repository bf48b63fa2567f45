/**
 * Makes an S3 client send the headers of an object byte for byte.
 *
 * A header value is a string with one character per byte (Latin-1), which is how Node reads and writes headers. Without
 * this module, the SDK would reformat `Expires` as a date, and sign other bytes than it sends if a value is not ASCII.
 */
import { isUtf8 } from 'node:buffer'
import { Readable } from 'node:stream'
import type { S3Client } from '@aws-sdk/client-s3'

type Headers = Record<string, string>

/**
 * Returns a value for the `Expires` field of a request, which a client with {@link sendHeadersVerbatim} sends
 * unchanged.
 */
export const verbatimExpires = (text: string): Date => Object.assign(new Date(0), { text })

/** Adds the middleware to a client. */
export function sendHeadersVerbatim({ middlewareStack }: S3Client): void {
  // Runs before the request is signed.
  middlewareStack.add(
    (next, context) => (args) => {
      const { headers } = args.request as { headers: Headers }
      const expires = (args.input as { Expires?: { text?: string } }).Expires?.text
      if (expires !== undefined) headers['expires'] = expires
      const nonAscii = Object.entries(headers).filter(([, value]) => /[\x80-\xff]/.test(value))
      for (const [name, value] of nonAscii) {
        // The signer encodes a value as UTF-8, so it cannot sign other bytes. S3 requires a signature only for x-amz-*
        // headers.
        const bytes = Buffer.from(value, 'latin1')
        if (isUtf8(bytes)) headers[name] = bytes.toString('utf8')
        else delete headers[name]
      }
      context['nonAsciiHeaders'] = Object.fromEntries(nonAscii)
      return next(args)
    },
    { step: 'build', name: 'prepareVerbatimHeaders' },
  )
  // Runs after the request is signed.
  middlewareStack.add(
    (next, context) => (args) => {
      const request = args.request as { headers: Headers; body?: unknown }
      const nonAscii = context['nonAsciiHeaders'] as Headers
      Object.assign(request.headers, nonAscii)
      if (nonAscii['content-disposition'] !== undefined && Buffer.isBuffer(request.body)) {
        // Node re-encodes this header if it already knows the length of the body. So the length goes last, and the body
        // is a stream.
        const { 'content-length': _, ...others } = request.headers
        request.headers = { ...others, 'content-length': String(request.body.length) }
        request.body = Readable.from([request.body])
      }
      return next(args)
    },
    { step: 'deserialize', name: 'restoreVerbatimHeaders' },
  )
}
