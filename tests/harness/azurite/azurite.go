// Package azurite runs Azurite, Microsoft's emulator of Azure Blob Storage, for tests.
package azurite

import (
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"strconv"
	"testing"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/sas"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// accountKey is "the key of the tests" in base 64.
const accountKey = "dGhlIGtleSBvZiB0aGUgdGVzdHM="

// Start starts a server that ends with the test, creates the container "tests", and sets the environment so that
// azblob://tests names it. It returns the container's URL with a shared access signature that has only the permissions
// that Zue needs.
func Start(t testing.TB) *url.URL {
	t.Helper()
	if _, err := exec.LookPath("azurite-blob"); err != nil {
		harness.Missing(t, "Azurite is not installed: npm install --global azurite")
	}
	port := strconv.Itoa(harness.FreePorts(t, 1)[0])
	// The client that creates the container asks for a newer version of the API than Azurite knows.
	cmd := exec.Command("azurite-blob", "--blobHost", "127.0.0.1", "--blobPort", port,
		"--silent", "--disableTelemetry", "--skipApiVersionCheck")
	cmd.Dir = t.TempDir()
	cmd.Env = append(os.Environ(), "AZURITE_ACCOUNTS=zue:"+accountKey)
	harness.Start(t, cmd)

	connection := fmt.Sprintf("AccountName=zue;AccountKey=%s;BlobEndpoint=http://127.0.0.1:%s/zue", accountKey, port)
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", connection)
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING_FILE", "")
	options := &container.ClientOptions{}
	options.Retry.MaxRetries = -1
	client, err := container.NewClientFromConnectionString(connection, "tests", options)
	require.NoError(t, err)
	harness.Eventually(t, "Azurite", func() error {
		_, err := client.Create(t.Context(), nil)
		return err
	})
	permissions := sas.ContainerPermissions{Read: true, Write: true, Delete: true, List: true}
	signed, err := client.GetSASURL(permissions, time.Now().Add(24*time.Hour), nil)
	require.NoError(t, err)
	parsed, err := url.Parse(signed)
	require.NoError(t, err)
	return parsed
}
