//go:build level2

package catalog

// MaxLevel is the highest level that this program knows. Level 2 exists only for tests of upgrades.
const MaxLevel Level = 2

// level2Characters are allowed in names of topics from level 2 on. Programs of level 1 cannot read such names.
const level2Characters = ":"
