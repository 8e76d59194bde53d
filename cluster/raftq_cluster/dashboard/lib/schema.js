// A first value for a form, from a JSON Schema (2020-12). It ignores patterns, so the user may have to correct it.

const MAX_DEPTH = 6 // a schema can be recursive, and any worker can store one
const MAX_ITEMS = 20
const MAX_VALUES = 500
const FORMATS = {
  'date-time': () => new Date().toISOString(),
  date: () => new Date().toISOString().slice(0, 10),
  time: () => '12:00:00',
  duration: () => 'PT1H',
  uuid: () => '00000000-0000-0000-0000-000000000000',
  decimal: () => '0',
}

const listOf = (value) => (Array.isArray(value) ? value : [])
const lengthOf = (least, most) => Math.max(0, Math.min(Number(least) || 0, most))

function numberOf({ type, minimum, maximum, exclusiveMinimum: above, exclusiveMaximum: below }) {
  const step = type !== 'integer' && below - above <= 1 ? (below - above) / 2 : 1
  return Math.min(Math.max(0, minimum ?? (above ?? -Infinity) + step), maximum ?? (below ?? Infinity) - step)
}

export function exampleOf(exact = null) {
  const root = JSON.parse(JSON.stringify(exact)) // a bound such as 0.0 may be raw JSON
  let left = MAX_VALUES
  const example = (schema, depth) => {
    left -= 1
    if (!schema || depth > MAX_DEPTH || left < 0) return null
    const inner = (part) => example(part, depth + 1)
    const given = [schema.default, schema.const, ...listOf(schema.examples), ...listOf(schema.enum)]
      .find((value) => value !== undefined)
    if (given !== undefined) return given
    if (schema.$ref) return inner(root.$defs?.[String(schema.$ref).split('/').at(-1)])
    const options = listOf(schema.anyOf ?? schema.oneOf ?? schema.allOf)
    if (options.length) return options.some((option) => option?.type === 'null') && depth ? null : inner(options[0])
    switch ([schema.type].flat()[0]) {
      case 'boolean': return true
      case 'integer': case 'number': return numberOf(schema)
      case 'string': return Object.hasOwn(FORMATS, schema.format)
        ? FORMATS[schema.format]()
        : 'x'.repeat(lengthOf(schema.minLength, 100))
      case 'array': return (listOf(schema.prefixItems).length ? schema.prefixItems
        : Array(lengthOf(schema.minItems, MAX_ITEMS)).fill(schema.items)).map(inner)
      case 'object':
        return Object.fromEntries(Object.entries(schema.properties ?? {}).map(([name, part]) => [name, inner(part)]))
      default: return null
    }
  }
  return example(root, 0)
}
