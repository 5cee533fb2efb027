package wire

// Version is the version of module net.
const Version = "0.9.0"
