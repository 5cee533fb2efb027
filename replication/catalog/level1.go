//go:build !level2 && !planted

package catalog

// MaxLevel is the highest format level (like Kafka's metadata.version) that this program supports.
const MaxLevel Level = 1

// level2Characters lists additional characters that topic names may contain at format level 2. That level exists only
// in builds for upgrade tests, so the list is empty here.
const level2Characters = ""
