/** The errors of Qdrant's storage layer, with the real messages and HTTP status codes. */

export class QdrantError extends Error {
  readonly status: number
  /** The value of the header Retry-After, in seconds. */
  readonly retryAfter?: number
  constructor(status: number, message: string, retryAfter?: number) {
    super(message)
    this.status = status
    this.retryAfter = retryAfter
  }
}

export const badInput = (text: string) => new QdrantError(400, `Wrong input: ${text}`)
export const badRequest = (text: string) => new QdrantError(400, `Bad request: ${text}`)
export const badFormat = (text: string) => new QdrantError(400, `Format error in JSON body: ${text}`)
export const forbidden = (text: string) => new QdrantError(403, `Forbidden: ${text}`)
export const notFound = (text: string) => new QdrantError(404, `Not found: ${text}`)
export const exists = (text: string) => new QdrantError(409, `Wrong input: ${text}`)
export const internal = (text: string) => new QdrantError(500, `Service internal error: ${text}`)
/** An unimplemented feature. The message names the stand-in, so that it is not mistaken for Qdrant's own response. */
export const unknownHere = (text: string) => new QdrantError(501, `the stand-in for Qdrant does not know ${text}`)

/** The labels are swapped, as in the real server: "expected" is the file's actual checksum. */
export const checksumMismatch = (ofFile: string, given: string) =>
  new QdrantError(400, `Checksum mismatch: expected ${ofFile}, actual ${given}`)
