/**
 * Turns zod issues into messages for operators. The JSON Schema of the configuration supplies the valid keys and
 * descriptions.
 */
import { isDeepStrictEqual } from 'node:util'
import { z } from 'zod'
import { didYouMean } from '../core/spelling.ts'
import type { ConfigPath, ConfigProblem } from './locate-problems.ts'
import { configSchema } from './schema.ts'

type Issue = z.core.$ZodIssue

/**
 * Converts a zod issue to configuration problems. An issue about unknown keys becomes one problem per key. `value` is
 * the whole configuration as written.
 */
export function explainIssue(issue: Issue, value: unknown): ConfigProblem[] {
  const path = issue.path as ConfigPath
  if (issue.code !== 'unrecognized_keys') return [{ path, message: describeIssue(issue, path, value) }]
  return issue.keys.map((key) => ({ path: [...path, key], message: describeUnknownKey(key, listKeysAt(path, value)) }))
}

function describeIssue(issue: Issue, path: ConfigPath, value: unknown): string {
  switch (issue.code) {
    case 'invalid_key': {
      const known = listKeysAt(path.slice(0, -1), value)
      return known.length > 0
        ? describeUnknownKey(String(path.at(-1)), known)
        : issue.issues.map(({ message }) => message).join('; ')
    }
    case 'invalid_type':
      if (valueAt(value, path) === undefined)
        return `is missing: ${findSchemasAt(path, value)[0]?.description ?? describeType(issue.expected)}`
      return issue.expected === 'string' ? describeNonString(path, value) : `must be ${describeType(issue.expected)}`
    case 'invalid_value':
      return describeEnumMismatch(issue.values.map(String), valueAt(value, path))
    case 'invalid_union':
      return describeUnionMismatch(issue, path, value)
    default:
      return issue.message
  }
}

function describeUnknownKey(key: string, known: string[]): string {
  return `unknown key;${didYouMean(key, known) || ` valid keys: ${known.join(', ')}`}`
}

/**
 * Returns the error message for a configuration value that should be a string but has another type. The message advises
 * quoting the value, unless the quoted value would also be invalid. For example, `25` for a duration gets the error
 * message for an invalid duration.
 */
function describeNonString(path: ConfigPath, value: unknown): string {
  const asText = structuredClone(value)
  const parent = valueAt(asText, path.slice(0, -1)) as Record<string | number, unknown>
  parent[path.at(-1) ?? ''] = String(valueAt(value, path))
  const issues = configSchema.safeParse(asText).error?.issues ?? []
  return issues.find((issue) => isDeepStrictEqual(issue.path, path))?.message ?? 'must be a string; put it in quotes'
}

function describeEnumMismatch(words: string[], given: unknown): string {
  if (given === undefined) return `is missing: one of ${words.join(', ')}`
  const nearest = typeof given === 'string' ? didYouMean(given, words) : ''
  return `must be ${words.length > 1 ? 'one of ' : ''}${words.join(', ')}${nearest && `;${nearest}`}`
}

function describeUnionMismatch(
  issue: Extract<Issue, { code: 'invalid_union' }>,
  path: ConfigPath,
  value: unknown,
): string {
  if ('options' in issue && Array.isArray(issue.options))
    return describeEnumMismatch(issue.options.filter(Boolean).map(String), valueAt(value, path))
  const schemas = findSchemasAt(path, value).map(({ properties = {}, required = [] }) => {
    const keys = Object.keys(properties).map((key) => (required.includes(key) ? key : `${key}?`))
    return `{ ${keys.join(', ')} }`
  })
  return `must be ${schemas.join(' or ')}`
}

function describeType(expected: string): string {
  const words: Record<string, string> = {
    object: 'a mapping of keys to values',
    record: 'a mapping of names to values',
    array: 'a list',
    int: 'a whole number',
    string: 'a string',
  }
  return words[expected] ?? `a ${expected}`
}

const childValue = (parent: unknown, key: string | number): unknown =>
  typeof parent === 'object' && parent !== null ? Reflect.get(parent, key) : undefined
const valueAt = (value: unknown, path: ConfigPath): unknown => path.reduce(childValue, value)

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

/** Returns the JSON Schema of holdfast.yaml from the author's point of view: keys with a default are optional. */
export function buildConfigJsonSchema(): JsonSchemaNode {
  return z.toJSONSchema(configSchema, { io: 'input' }) as JsonSchemaNode
}

/**
 * Returns the JSON schemas for a key path in the configuration. Returns several if `value` does not select one variant
 * of a union.
 */
function findSchemasAt(path: ConfigPath, value: unknown): JsonSchemaNode[] {
  let schemas = selectVariants(buildConfigJsonSchema(), value)
  let current = value
  for (const key of path) {
    current = childValue(current, key)
    schemas = schemas
      .flatMap((schema) => findChildSchema(schema, key))
      .flatMap((schema) => selectVariants(schema, current))
  }
  return schemas
}

/** Returns the keys that are valid at the path. */
function listKeysAt(path: ConfigPath, value: unknown): string[] {
  const listKeys = ({ properties = {}, propertyNames }: JsonSchemaNode) => [
    ...Object.keys(properties),
    ...(propertyNames?.enum ?? []),
  ]
  return [...new Set(findSchemasAt(path, value).flatMap(listKeys).map(String))]
}

function findChildSchema(schema: JsonSchemaNode, word: string | number): JsonSchemaNode[] {
  const next = typeof word === 'number' ? schema.items : (schema.properties?.[word] ?? schema.additionalProperties)
  return typeof next === 'object' ? [next] : []
}

// Selects the variants of a union whose constants, such as `type: s3`, match the value. Returns all variants if none
// matches.
function selectVariants(schema: JsonSchemaNode, value: unknown): JsonSchemaNode[] {
  const all = listVariants(schema)
  if (!all) return [schema]
  const matches = ([key, { const: word, default: fallback }]: [string, JsonSchemaNode]) =>
    word === undefined || (isObject(value) && (value[key] ?? fallback) === word)
  const matching = all.filter(({ properties = {} }) => Object.entries(properties).every(matches))
  return matching.length > 0 ? matching : all
}

/**
 * Returns the variants of a union, flattening nested unions such as the engines of a driver. Returns undefined for
 * other schemas.
 */
export function listVariants(schema: JsonSchemaNode): JsonSchemaNode[] | undefined {
  return (schema.oneOf ?? schema.anyOf)?.flatMap((variant) => listVariants(variant) ?? variant)
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value)
}
