package shop;

import java.util.List;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.core.env.Environment;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;

/** Shows what Spring Cloud Consul has found: one setting, and the ports of the application's own instances. */
@SpringBootApplication
@RestController
public class Shop {
    private final Environment settings;
    private final DiscoveryClient services;

    Shop(Environment settings, DiscoveryClient services) {
        this.settings = settings;
        this.services = services;
    }

    @GetMapping("/greeting")
    String greeting() {
        return settings.getProperty("greeting", "none");
    }

    @GetMapping("/ports")
    List<Integer> ports() {
        return services.getInstances("shop").stream().map(one -> one.getPort()).toList();
    }

    public static void main(String[] args) {
        SpringApplication.run(Shop.class, args);
    }
}
