/**
 * Tests the walk over a configuration and its schema, and that the schema gives a kind to each setting that needs one.
 */
import { describe, expect, it } from 'vitest'
import { z } from 'zod'
import { configSchema } from '../../../../src/config/schema.ts'
import {
  getKind,
  isCredential,
  isFile,
  isPath,
  isVerbatim,
  listSettings,
  mapSettings,
  type SettingKind,
  unwrapSchema,
  withKind,
} from '../../../../src/util/settings/setting-kinds.ts'
import { command, file, secret } from '../../../../src/util/settings/values.ts'

interface TextSetting {
  path: string
  /** The last key that the schema defines. */
  key: string
  description: string
  isList: boolean
  kind?: SettingKind
}

/** Lists every text setting that a schema allows. Throws on a type of schema that `mapSettings` cannot look into. */
function listTextSettings(
  schema: z.core.$ZodType,
  outer: TextSetting = { path: '', key: '', description: '', isList: false },
): TextSetting[] {
  const description = outer.description || (z.globalRegistry.get(schema)?.description ?? '')
  const setting = { ...outer, description, kind: outer.kind ?? getKind(schema, outer.key) }
  const inner = unwrapSchema(schema)
  if (setting.kind === 'verbatim') return []
  if (inner) return listTextSettings(inner, setting)
  if (schema instanceof z.ZodUnion) return schema.options.flatMap((option) => listTextSettings(option, setting))
  if (schema instanceof z.ZodArray) return listTextSettings(schema.element, { ...setting, isList: true })
  if (schema instanceof z.ZodRecord) return listTextSettings(schema.valueType, setting)
  if (schema instanceof z.ZodObject)
    return Object.entries(schema.shape).flatMap(([key, field]) =>
      listTextSettings(field, {
        path: setting.path ? `${setting.path}.${key}` : key,
        key,
        description: '',
        isList: false,
        kind: setting.kind,
      }),
    )
  const { type } = schema._zod.def
  // A value of any shape can be a text, or contain texts.
  if (type === 'unknown') return [setting]
  if (!['string', 'number', 'boolean', 'enum', 'literal'].includes(type))
    throw new Error(`${setting.path} has the unsupported type ${type}`)
  return type === 'string' ? [setting] : []
}

function lacksKind({ path, key, description, isList, kind }: TextSetting): boolean {
  if (/(file|files)$|[a-z]Config$/i.test(key)) return !isPath(kind)
  if (/(dir|dirs|folder|path|home|root|cwd)$/i.test(key)) return !isPath(kind)
  if (/(password|passphrase|secret|token|key|keyId|seed|credential|certificate|authorization)s?$/i.test(key))
    return !isCredential(kind)
  if (/(url|uri|connection|endpoint|dsn)$/i.test(key)) return kind !== 'address' && !isCredential(kind)
  if (/\.programs\./.test(path)) return kind !== 'program'
  const isCommand =
    /^(run|start|stop|shell|exec|hook)$|command$/i.test(key) || /^(command|a program)\b/.test(description)
  return isList && isCommand && !isVerbatim(kind)
}

const listUnmarked = (schema: z.ZodType) => [
  ...new Set(
    listTextSettings(schema)
      .filter(lacksKind)
      .map(({ path }) => path),
  ),
]

describe('the schema of holdfast.yaml', () => {
  it('gives a kind to every setting that looks like a secret, a path, an address or a command', () => {
    // Use a type from src/util/settings/values.ts for a new setting. Extend this list only if the name is misleading.
    expect(listUnmarked(configSchema)).toEqual(['signing.keyId', 'signing.publicKeys', 'sources.sealKeys'])
  })

  it('would be refused with such a setting that has no kind', () => {
    const text = z.string().optional()
    const settings = {
      signingKey: text,
      crlFile: text,
      cacheDir: text,
      adminUrl: text,
      warmUpCommand: z.array(z.string()),
    }
    expect(listUnmarked(z.object(settings))).toEqual(Object.keys(settings))
  })

  it('marks every private key file as a credential', () => {
    const keyFiles = listTextSettings(configSchema).filter(({ key }) => /(key|cert|identity)File$/i.test(key))
    expect(keyFiles.filter(({ kind }) => !isFile(kind) || !isCredential(kind))).toEqual([])
  })
})

describe('the walker', () => {
  const listKinds = (schema: z.ZodType, value: unknown) =>
    listSettings(schema, value).map(({ at, kind }) => `${at.join('.')}: ${kind}`)

  it('finds kinds through wrappers, refinements, transformations, lists and mappings', () => {
    const schema = z.object({
      a: secret.min(2).describe('text').optional().default('xx'),
      b: z.record(z.string(), z.array(file)).prefault({}),
      c: secret.transform((text) => text.trim()),
      d: z.preprocess(String, file),
    })
    expect(listKinds(schema, { a: 'x', b: { c: ['x'] }, c: 'x', d: 'x' })).toEqual([
      'a: secret',
      'b.c.0: file',
      'c: secret',
      'd: file',
    ])
  })

  it('selects the variant of a union, also by a nested or default discriminator and despite unknown fields', () => {
    const variant = (engine: z.ZodType<string>, value: z.ZodType) =>
      z.strictObject({ type: z.literal('a'), engine, value })
    const nested = z.discriminatedUnion('engine', [
      variant(z.literal('one').default('one'), secret),
      variant(z.literal('two'), file),
    ])
    const schema = z.discriminatedUnion('type', [
      nested,
      z.strictObject({ type: z.literal('b'), value: z.union([file, command]) }),
    ])
    expect(listKinds(schema, { type: 'a', value: 'x', extra: 1 })).toContain('value: secret')
    expect(listKinds(schema, { type: 'a', engine: 'two', value: 'x' })).toContain('value: file')
    expect(listKinds(schema, { type: 'b', value: ['x'] })).toContain('value.0: command')
  })

  it('prefers the outer kind, and leaves the original schema unchanged', () => {
    const schema = z.object({
      a: withKind('verbatim', z.object({ run: command })),
      b: withKind('file', secret),
      c: secret,
    })
    expect(listKinds(schema, { a: { run: ['x'] }, b: 'x', c: 'x' })).toEqual([
      'a.run.0: verbatim',
      'b: file',
      'c: secret',
    ])
  })

  it('copies the values that the schema does not describe', () => {
    const value = { a: 'x', extra: { constructor: 'y', count: 1, none: null } }
    expect(mapSettings(z.object({ a: secret }), value, (setting) => setting.value)).toEqual(value)
  })
})
