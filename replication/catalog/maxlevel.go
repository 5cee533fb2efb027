//go:build !nextlevel

package catalog

// MaxLevel is the highest format level (like Kafka's metadata.version) that this program supports.
const MaxLevel Level = latestLevel

// nextLevelCharacters lists additional characters that topic names may contain at the level after latestLevel. That
// level exists only with the build tag nextlevel, so the list is empty here.
const nextLevelCharacters = ""
