package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"time"
)

var providerURL = cmp.Or(os.Getenv("PROVIDER_URL"), "http://127.0.0.1:8001")

// Payment is the provider's record of a payment.
type Payment struct {
	Status string `json:"status"`
	URL    string `json:"url"`
}

// callProvider creates, reads or cancels the payment whose idempotency key is the xid.
func callProvider(ctx context.Context, method, xid string, body any) (Payment, error) {
	// The timeout is below the 5 s for which the coordinator waits for a handler.
	ctx, cancel := context.WithTimeout(ctx, 4*time.Second)
	defer cancel()
	var content bytes.Buffer
	if body != nil {
		if err := json.NewEncoder(&content).Encode(body); err != nil {
			return Payment{}, err
		}
	}
	request, err := http.NewRequestWithContext(ctx, method, providerURL+"/payments/"+url.PathEscape(xid), &content)
	if err != nil {
		return Payment{}, err
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return Payment{}, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return Payment{}, fmt.Errorf("the provider has answered %d", response.StatusCode)
	}
	var payment Payment
	err = json.NewDecoder(response.Body).Decode(&payment)
	return payment, err
}
