//go:build !level2

package catalog

// MaxLevel is the highest level that this program knows.
const MaxLevel Level = 1

// level2Characters is empty without the build tag level2.
const level2Characters = ""
