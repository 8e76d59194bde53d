// The order of results in the search and in filters: an exact name beats a partial one.

// Whether `wanted` is the name or its last segments, in any case.
export const isNamed = (name, wanted) => !!wanted && `/${name.toLowerCase()}`.endsWith(`/${wanted.toLowerCase()}`)

// First the items with exactly that name, then those that `isNamed` accepts. Otherwise they keep their order.
export function exactFirst(items, wanted, namesOf) {
  if (!wanted) return items
  const rankOf = (names) => (names.includes(wanted) ? 0 : names.some((name) => isNamed(name, wanted)) ? 1 : 2)
  return items.map((item) => [rankOf(namesOf(item)), item]).sort(([a], [b]) => a - b).map(([, item]) => item)
}
