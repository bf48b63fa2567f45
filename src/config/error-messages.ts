/** Turns zod issues into messages for operators. The JSON Schema of the configuration supplies the valid keys and descriptions. */
import { z } from 'zod'
import { type ConfigPath, type ConfigProblem, didYouMean } from './problems.ts'
import { configSchema } from './schema.ts'

type Issue = z.core.$ZodIssue

/** Converts a zod issue to problems, one per unknown key. `value` is the whole configuration as written. */
export function explainIssue(issue: Issue, value: unknown): ConfigProblem[] {
  const path = issue.path as ConfigPath
  switch (issue.code) {
    case 'unrecognized_keys':
      return issue.keys.map((key) => ({ path: [...path, key], message: describeUnknownKey(key, listKeysAt(path, value)) }))
    case 'invalid_key':
      return [
        {
          path,
          message:
            listKeysAt(path.slice(0, -1), value).length > 0
              ? describeUnknownKey(String(path.at(-1)), listKeysAt(path.slice(0, -1), value))
              : issue.issues.map(({ message }) => message).join('; '),
        },
      ]
    case 'invalid_type':
      return [
        {
          path,
          message:
            valueAt(value, path) === undefined
              ? describeMissingKey(path, value, issue.expected)
              : issue.expected === 'string'
                ? describeNonString(path, value)
                : `must be ${describeType(issue.expected)}`,
        },
      ]
    case 'invalid_value':
      return [{ path, message: describeEnumMismatch(issue.values.map(String), valueAt(value, path)) }]
    case 'invalid_union':
      return [{ path, message: describeUnionMismatch(issue, path, value) }]
    default:
      return [{ path, message: issue.message }]
  }
}

function describeUnknownKey(key: string, known: string[]): string {
  return `unknown key;${didYouMean(key, known) || ` known here: ${known.join(', ')}`}`
}

/**
 * Describes a value that should be a string. If quoting it would not help (`25` for a duration), returns the format error of the quoted
 * value.
 */
function describeNonString(path: ConfigPath, value: unknown): string {
  const asText = structuredClone(value)
  const holder = valueAt(asText, path.slice(0, -1)) as Record<string | number, unknown>
  holder[path.at(-1) ?? ''] = String(valueAt(value, path))
  const issues = configSchema.safeParse(asText).error?.issues ?? []
  return issues.find((issue) => isSamePath(issue.path as ConfigPath, path))?.message ?? 'must be a text; put it in quotes'
}

const isSamePath = (one: ConfigPath, other: ConfigPath) => one.length === other.length && one.every((word, index) => word === other[index])

function describeMissingKey(path: ConfigPath, value: unknown, expected: string): string {
  const description = findSchemasAt(path, value)[0]?.description
  return `is missing: ${description ?? describeType(expected)}`
}

function describeEnumMismatch(words: string[], given: unknown): string {
  if (given === undefined) return `is missing: one of ${words.join(', ')}`
  const nearest = typeof given === 'string' ? didYouMean(given, words) : ''
  return `must be ${words.length > 1 ? 'one of ' : ''}${words.join(', ')}${nearest && `;${nearest}`}`
}

function describeUnionMismatch(issue: Extract<Issue, { code: 'invalid_union' }>, path: ConfigPath, value: unknown): string {
  if ('options' in issue && Array.isArray(issue.options))
    return describeEnumMismatch(issue.options.filter(Boolean).map(String), valueAt(value, path))
  const shapes = findSchemasAt(path, value).map(
    (shape) =>
      `{ ${Object.keys(shape.properties ?? {})
        .map((key) => (shape.required?.includes(key) ? key : `${key}?`))
        .join(', ')} }`,
  )
  return `must be ${shapes.join(' or ')}`
}

function describeType(expected: string): string {
  const words: Record<string, string> = {
    object: 'a mapping of keys to values',
    record: 'a mapping of names to values',
    array: 'a list',
    int: 'a whole number',
    string: 'a text',
  }
  return words[expected] ?? `a ${expected}`
}

function valueAt(value: unknown, path: ConfigPath): unknown {
  return path.reduce<unknown>(
    (here, word) => (isObject(here) || Array.isArray(here) ? (here as Record<string | number, unknown>)[word] : undefined),
    value,
  )
}

/** The subset of JSON Schema that zod generates for the configuration. */
export interface JsonSchemaNode {
  type?: string
  description?: string
  default?: unknown
  enum?: unknown[]
  const?: unknown
  format?: string
  pattern?: string
  minimum?: number
  maximum?: number
  properties?: Record<string, JsonSchemaNode>
  required?: string[]
  additionalProperties?: JsonSchemaNode | boolean
  propertyNames?: JsonSchemaNode
  items?: JsonSchemaNode
  oneOf?: JsonSchemaNode[]
  anyOf?: JsonSchemaNode[]
}

/** Returns the JSON Schema of holdfast.yaml as it is written: keys with a default are optional. */
export function buildConfigJsonSchema(): JsonSchemaNode {
  return z.toJSONSchema(configSchema, { io: 'input' }) as JsonSchemaNode
}

/** Returns the schemas that apply at the path. There are several if `value` does not select one variant of a union. */
function findSchemasAt(path: ConfigPath, value: unknown): JsonSchemaNode[] {
  let shapes = selectVariants(buildConfigJsonSchema(), value)
  let here = value
  for (const word of path) {
    here = isObject(here) || Array.isArray(here) ? (here as Record<string | number, unknown>)[word] : undefined
    const next = here
    shapes = shapes.flatMap((shape) => findChildSchema(shape, word)).flatMap((shape) => selectVariants(shape, next))
  }
  return shapes
}

/** Returns the keys that are valid at the path. */
function listKeysAt(path: ConfigPath, value: unknown): string[] {
  return [
    ...new Set(
      findSchemasAt(path, value).flatMap((shape) => [
        ...Object.keys(shape.properties ?? {}),
        ...((shape.propertyNames?.enum ?? []) as string[]),
      ]),
    ),
  ]
}

function findChildSchema(shape: JsonSchemaNode, word: string | number): JsonSchemaNode[] {
  const next = typeof word === 'number' ? shape.items : (shape.properties?.[word] ?? shape.additionalProperties)
  return typeof next === 'object' ? [next] : []
}

// Selects the variants of a union whose constants, such as `type: s3`, match the value. Returns all variants if none matches.
function selectVariants(shape: JsonSchemaNode, value: unknown): JsonSchemaNode[] {
  const all = listVariants(shape)
  if (!all) return [shape]
  const matches = ([key, { const: word, default: fallback }]: [string, JsonSchemaNode]) =>
    word === undefined || (isObject(value) && (value[key] ?? fallback) === word)
  const fitting = all.filter(({ properties = {} }) => Object.entries(properties).every(matches))
  return fitting.length > 0 ? fitting : all
}

/** Returns the variants of a union, including those of nested unions such as the engines of a driver. Undefined for other schemas. */
export function listVariants(shape: JsonSchemaNode): JsonSchemaNode[] | undefined {
  return (shape.oneOf ?? shape.anyOf)?.flatMap((variant) => listVariants(variant) ?? variant)
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value)
}
