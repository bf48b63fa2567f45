/** Optional S3 features that compatible stores may lack: omits their headers if configured, and names a rejected feature in the error. */
import type { S3Client } from '@aws-sdk/client-s3'
import { HoldfastError } from '../core/errors.ts'
import type { S3Options } from './s3-client.ts'
import { parseS3Error } from './s3-errors.ts'

/** An optional S3 feature that compatible stores may lack. */
interface S3Feature {
  description: string
  /** The setting of the repository that turns the feature off. */
  setting: string
  isEnabled(options: S3Options): boolean
  /** Matches the names of the SDK's input fields that use the feature. */
  fields: RegExp
  /** Matches a server's error text that refers to the feature. */
  mention: RegExp
}

const FEATURES: S3Feature[] = [
  {
    description: 'checksum headers (x-amz-checksum-*)',
    setting: 'checksums: false',
    isEnabled: ({ checksums }) => checksums !== false,
    fields: /^Checksum|^MpuObjectSize$/,
    mention: /checksum|crc32|mp-object-size/i,
  },
  {
    description: 'conditional writes (If-None-Match)',
    setting: 'conditionalWrites: emulated',
    isEnabled: ({ conditionalWrites }) => conditionalWrites !== 'emulated',
    fields: /^IfNoneMatch$/,
    mention: /if-?none-?match|condition/i,
  },
]

const UNSUPPORTED = /not ?(implemented|supported)|unsupported|unrecognized|unknown header/i
/** A store that reports a wrong checksum does support checksums. */
const WRONG_CHECKSUM = /digest|mismatch|(not|n't) match|InvalidPart/i
const INVALID_REQUEST = /^(InvalidArgument|InvalidRequest|BadRequest)$/

type CommandInput = Record<string, unknown>

/** Applies `checksums` and `conditionalWrites` to every request of the client. A rejected feature throws STORE_UNSUPPORTED. */
export function applyFeatureSettings(client: S3Client, options: S3Options, storeName: string): void {
  const disabled = FEATURES.filter((feature) => !feature.isEnabled(options))
  client.middlewareStack.add(
    (next, { commandName = '' }) =>
      async (args) => {
        const input = omitFields(args.input as CommandInput, disabled)
        try {
          return await next({ ...args, input: input as typeof args.input })
        } catch (error) {
          const { name, message, status } = parseS3Error(error)
          const rejected = findRejectedFeatures(error, commandName, input)
          if (rejected.length === 0) throw error
          const features = rejected.map(({ description }) => description).join(' or ')
          throw new HoldfastError(
            'STORE_UNSUPPORTED',
            `${storeName} does not seem to support ${features}: ${commandName.replace(/Command$/, '')} failed with ${status} ${name}: ${message}`,
            {
              object: String(input['Key']),
              cause: error,
              next: `set ${rejected.map(({ setting }) => `"${setting}"`).join(' or ')} for this repository in holdfast.yaml, then run: holdfast doctor`,
            },
          )
        }
      },
    { step: 'initialize', name: 'applyFeatureSettings' },
  )
}

function omitFields(input: CommandInput, features: S3Feature[]): CommandInput {
  if (features.length === 0) return input
  const kept = Object.fromEntries(Object.entries(input).filter(([field]) => !features.some(({ fields }) => fields.test(field))))
  const { Parts } = (kept['MultipartUpload'] ?? {}) as { Parts?: CommandInput[] }
  return Parts ? { ...kept, MultipartUpload: { Parts: Parts.map((part) => omitFields(part, features)) } } : kept
}

/** Returns the features that the server's error names. If it rejects the request without naming one, returns all that the request used. */
function findRejectedFeatures(error: unknown, commandName: string, input: CommandInput): S3Feature[] {
  const { name, message, status = 0 } = parseS3Error(error)
  const text = `${name} ${message}`
  if (![400, 403, 405, 501].includes(status) || WRONG_CHECKSUM.test(text)) return []
  const used = FEATURES.filter(({ fields }) => Object.keys(input).some((field) => fields.test(field)))
  // A 400 to CompleteMultipartUpload can also mean that the data is damaged.
  const isCompletion = commandName === 'CompleteMultipartUploadCommand'
  const isUnsupported = status === 501 || UNSUPPORTED.test(text)
  const mentioned = used.filter(({ mention }) => mention.test(text))
  if (mentioned.length > 0 && (isUnsupported || status === 400)) return mentioned
  return isUnsupported || (!isCompletion && INVALID_REQUEST.test(name)) ? used : []
}
