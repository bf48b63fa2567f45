/** Records in the schema what each setting is, and walks a configuration together with its schema. */
import { z } from 'zod'

/**
 * The kind of text that a setting holds. Text without a kind is an ordinary value, which may contain secret references.
 */
export type SettingKind =
  /** A password, token or private key. It should be a secret reference. */
  | 'secret'
  /**
   * Changes when a login is rotated, but is not always confidential: a key ID, a client certificate, or `name=value`
   * pairs.
   */
  | 'credential'
  /** The user name with which a source logs in. */
  | 'user'
  /** A URL or connection string, which may include a password. */
  | 'address'
  /** The path of a file that a recovery needs. */
  | 'file'
  /** Like `file`, for a private key or a client certificate. */
  | 'credentialFile'
  /** Like `file`, for the configuration of another program. A recovery kit holds it, in whichever folder it is. */
  | 'programConfig'
  /** The path of a folder of Holdfast, or of a file that can be recreated. */
  | 'path'
  /** The path of a folder that belongs to a server. It does not move with the configuration file. */
  | 'serverPath'
  /** A list of a program and its arguments. */
  | 'command'
  /** The name or path of a program. */
  | 'program'
  /** Text that is used as written, such as SQL or a request body. */
  | 'verbatim'

/** One text value of a configuration. */
export interface Setting {
  /** The keys and list indexes that lead to the value. */
  at: readonly (string | number)[]
  value: string
  kind?: SettingKind
}

/** A kind, or a function of the key for mappings whose keys another protocol defines, such as HTTP headers. */
type KindMark = SettingKind | ((key: string) => SettingKind)

// A separate registry keeps the kinds out of the generated JSON Schema.
const marks = z.registry<{ mark: KindMark }>()

/**
 * Returns a copy of `schema` that has a kind. The kind applies to all text below the schema, and overrides the kinds
 * there.
 */
export function withKind<S extends z.ZodType>(mark: KindMark, schema: S): S {
  const copy = schema.clone()
  marks.add(copy as z.ZodType, { mark })
  return copy
}

/** Returns the kind of a schema, also through wrappers such as `optional`. `key` is the name of the setting. */
export function getKind(schema: z.core.$ZodType, key: string): SettingKind | undefined {
  const mark = marks.get(schema)?.mark
  if (mark) return typeof mark === 'function' ? mark(key) : mark
  const inner = unwrapSchema(schema)
  return inner && getKind(inner, key)
}

/** True if the value changes when a login is rotated. */
export const isCredential = (kind?: SettingKind): boolean =>
  kind === 'secret' || kind === 'credential' || kind === 'credentialFile'
/** True if the value is the path of a file that a recovery needs. */
export const isFile = (kind?: SettingKind): boolean =>
  kind === 'file' || kind === 'credentialFile' || kind === 'programConfig'
/** True if the value is a path, which may be relative to the configuration file. */
export const isPath = (kind?: SettingKind): boolean => isFile(kind) || kind === 'path' || kind === 'serverPath'
/** True if `${…}` in the value is not a secret reference. */
export const isVerbatim = (kind?: SettingKind): boolean => kind === 'verbatim' || kind === 'command'

/**
 * Returns a copy of `root` in which `change` has replaced each text value. If `change` returns undefined, the value is
 * omitted.
 *
 * @param root - Settings that fit `rootSchema`, before or after parsing. Values that the schema does not describe have
 *   no kind.
 */
export function mapSettings<T>(
  rootSchema: z.core.$ZodType,
  root: T,
  change: (setting: Setting) => string | undefined,
): T {
  function visit(
    schema: z.core.$ZodType | undefined,
    value: unknown,
    at: Setting['at'],
    outerKind?: SettingKind,
  ): unknown {
    const kind = outerKind ?? (schema && getKind(schema, String(at.at(-1))))

    // Wrappers and unions describe the same value as the schema inside them.
    const inner = schema instanceof z.ZodUnion ? selectVariant(schema, value) : schema && unwrapSchema(schema)
    if (inner) return visit(inner, value, at, kind)

    if (typeof value === 'string') return change({ at, value, kind })
    if (typeof value !== 'object' || value === null) return value

    const visitChild = (child: unknown, key: string | number) =>
      visit(getChildSchema(schema, key), child, [...at, key], kind)
    if (Array.isArray(value)) return value.map(visitChild).filter((child) => child !== undefined)
    return Object.fromEntries(Object.entries(value).map(([key, child]) => [key, visitChild(child, key)]))
  }
  return visit(rootSchema, root, []) as T
}

/** Lists the text values of `root` with their kinds. See {@link mapSettings}. */
export function listSettings(schema: z.core.$ZodType, root: unknown): Setting[] {
  const settings: Setting[] = []
  mapSettings(schema, root, (setting) => void settings.push(setting))
  return settings
}

/**
 * Returns the schema inside `optional`, `default`, a transformation or a similar wrapper. Returns undefined for other
 * schemas.
 */
export function unwrapSchema(schema: z.core.$ZodType): z.core.$ZodType | undefined {
  if (schema instanceof z.ZodPipe) return schema.in instanceof z.ZodTransform ? schema.out : schema.in
  return (schema._zod.def as { innerType?: z.core.$ZodType }).innerType
}

function getChildSchema(schema: z.core.$ZodType | undefined, key: string | number): z.core.$ZodType | undefined {
  if (schema instanceof z.ZodObject) return Object.hasOwn(schema.shape, key) ? schema.shape[key] : undefined
  if (schema instanceof z.ZodRecord) return schema.valueType
  return schema instanceof z.ZodArray ? schema.element : undefined
}

/**
 * Compares only the discriminator if the union has one, because derived configurations have fields that the schema
 * refuses.
 */
function selectVariant(union: z.ZodUnion, value: unknown): z.core.$ZodType | undefined {
  if (!(union instanceof z.ZodDiscriminatedUnion))
    return union.options.find((option) => z.safeParse(option, value).success)
  const key = union.def.discriminator
  return union.options.find((option) =>
    option._zod.propValues?.[key]?.has((value as Record<string, string> | undefined)?.[key]),
  )
}
