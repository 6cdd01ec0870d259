-- name: Move :exec
UPDATE stock SET free = free + @free, held = held + @held WHERE sku = @sku;
