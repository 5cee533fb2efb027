//go:build nextlevel

package catalog

// MaxLevel is the highest format level that this program supports. The build tag nextlevel adds a level that exists
// only for tests, so that they can show how the ordinary program treats the data of a later release.
const MaxLevel Level = latestLevel + 1

// nextLevelCharacters are allowed in names of topics at that level. The ordinary program cannot read such names.
const nextLevelCharacters = ":"
