package server

// This file opens private parts of the package to its external tests. They are external because they use package
// servertest, which imports this package.

const (
	ListingLifetime    = listingLifetime
	UnprotectedWarning = unprotectedWarning
)

var (
	CheckOutsideDataDir = checkOutsideDataDir
	FileLimitMinus      = fileLimitMinus
	MaxFiles            = maxFiles
	NewRand             = newRand
)

// CheckBucket checks the bucket as a member with these options does when it starts.
func CheckBucket(o MemberOptions) error { return (&Member{opts: o}).checkBucket() }

// SetBootID replaces the id by which a member notices that its machine has restarted.
func (o *MemberOptions) SetBootID(id string) { o.test.bootID = id }

// SetDefaults replaces each option that is zero with its default.
func (o *MemberOptions) SetDefaults() { o.setDefaults() }
